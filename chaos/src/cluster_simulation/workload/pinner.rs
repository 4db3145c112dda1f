//! Clients that create, renew and remove pins or let them expire, and that try to renew claims without a valid token.

use bytes::Bytes;
use hearth_proto::limits::PIN_TTL_MS_MIN;
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{BlockKey, GroupId, v1};
use tonic::Request;

use super::caller::{Caller, call_with_timeout, pause};
use super::{Clients, ObservedPin, command};
use crate::world::block_source::{BLOCKS, block};
use crate::world::world;

/// Number of clients.
pub(super) const PINNERS: u64 = 2;
/// Number of pins of each client.
const PINS: u64 = 4;
/// Size of a block as it counts against the quota.
const BLOCK_BYTES: u64 = 4_096;

/// Runs one client until the simulation ends.
pub(super) async fn run(clients: Clients, number: u64) {
    let mut pinner = Pinner { clients, caller: Caller::new() };
    loop {
        let (what, pin_id, namespace_id, ttl_ms, via_service) = {
            let mut rng = world().rng();
            let pin_id: Bytes = vec![(number * PINS + rng.below(PINS)) as u8 + 1; 16].into();
            let namespace_id = if rng.chance(75) { 0 } else { rng.between(1, 3) as u32 };
            let ttl_ms = rng.between(PIN_TTL_MS_MIN, 5_000);
            (rng.below(100), pin_id, namespace_id, ttl_ms, rng.chance(30))
        };
        match what {
            0..45 if via_service => pinner.pin_via_service(pin_id, ttl_ms).await,
            0..45 => pinner.pin(pin_id, namespace_id, ttl_ms).await,
            45..65 => {
                let renew = v1::PinBlocks { pin_id, namespace_id, ttl_ms, ..Default::default() };
                pinner.control(Body::PinBlocks(renew)).await;
            }
            65..85 if via_service => {
                let node = pinner.caller.choose_node();
                let unpin = Request::new(v1::UnpinBlocksRequest { pin_id });
                call_with_timeout(pinner.caller.nodes[node].retention.unpin_blocks(unpin)).await;
            }
            65..85 => {
                pinner.control(Body::UnpinBlocks(v1::UnpinBlocks { pin_id, namespace_id })).await;
            }
            _ => pinner.renew_without_claim(via_service).await,
        }
        if world().is_healing() { pause(100, 600).await } else { pause(20, 300).await }
    }
}

struct Pinner {
    clients: Clients,
    caller: Caller,
}

impl Pinner {
    async fn control(&mut self, body: Body) -> Kind {
        self.clients.write(&mut self.caller, GroupId::CONTROL, command(body)).await
    }

    async fn pin(&mut self, pin_id: Bytes, namespace_id: u32, ttl_ms: u64) {
        let keys = choose_keys();
        let size_bytes = keys.len() as u64 * BLOCK_BYTES;
        let keys = keys.iter().flat_map(|key| key.0).collect::<Vec<_>>().into();
        self.control(Body::PinBlocks(v1::PinBlocks { pin_id, namespace_id, keys, size_bytes, ttl_ms })).await;
    }

    /// Pins blocks through the service of a random node, which determines their size.
    async fn pin_via_service(&mut self, pin_id: Bytes, ttl_ms: u64) {
        let keys = choose_keys().iter().map(|key| key.0.to_vec().into()).collect();
        let request = Request::new(v1::PinBlocksRequest { pin_id: pin_id.clone(), keys, ttl_ms });
        let node = self.caller.choose_node();
        if let Some(pinned) = call_with_timeout(self.caller.nodes[node].retention.pin_blocks(request)).await {
            self.clients.record_pin(ObservedPin {
                pin_id,
                expires_at_ms: pinned.expires_at_ms,
                pinned_bytes: pinned.pinned_bytes,
            });
        }
    }

    /// Tries to renew a claim with a token that no group has issued, sometimes also with an invalid duration.
    async fn renew_without_claim(&mut self, via_service: bool) {
        let renew = choose_invalid_renewal();
        if via_service {
            let v1::RenewClaim { key, token, ttl_ms, .. } = renew;
            let request = Request::new(v1::RenewClaimRequest { key, token, ttl_ms });
            let node = self.caller.choose_node();
            call_with_timeout(self.caller.nodes[node].claims.renew_claim(request)).await;
            return;
        }
        self.clients.write(&mut self.caller, GroupId::DIRECTORY, command(Body::RenewClaim(renew))).await;
    }
}

fn choose_invalid_renewal() -> v1::RenewClaim {
    let mut rng = world().rng();
    let ttl_ms = if rng.chance(20) { 0 } else { rng.between(200, 4_000) };
    let key = block(rng.below(BLOCKS)).key.0.to_vec().into();
    let token = u64::MAX - rng.below(101);
    v1::RenewClaim { namespace_id: 0, key, token, ttl_ms }
}

/// Returns one to four different blocks that nodes may store.
fn choose_keys() -> Vec<BlockKey> {
    let mut rng = world().rng();
    let (first, count) = (rng.below(BLOCKS), rng.between(1, 4));
    (first..first + count).map(|number| block(number % BLOCKS).key).collect()
}

/// Creates, changes and deletes namespaces until the simulation ends.
pub(super) async fn change_namespaces(clients: Clients) {
    let mut caller = Caller::new();
    loop {
        let body = {
            let mut rng = world().rng();
            let name = match rng.below(4) {
                0 | 1 => "default".to_owned(),
                number => format!("tenant-{number}"),
            };
            let pin_quota_bytes = BLOCK_BYTES * [0, 4, 8, 12, 200][rng.index(5)];
            match rng.chance(80) {
                true => Body::PutNamespace(v1::PutNamespace {
                    spec: Some(v1::NamespaceSpec { name, pin_quota_bytes, ..Default::default() }),
                }),
                false => {
                    Body::DeleteNamespace(v1::DeleteNamespace { namespace_id: rng.between(1, 4) as u32 })
                }
            }
        };
        clients.write(&mut caller, GroupId::CONTROL, command(body)).await;
        pause(200, 1_500).await;
    }
}
