//! Clients that create, renew and remove pins or let them expire, and that try to renew claims without a valid token.

use bytes::Bytes;
use hearth_proto::limits::PIN_TTL_MS_MIN;
use hearth_proto::v1::command::Body;
use hearth_proto::{BlockKey, GroupId, v1};
use tonic::Request;

use super::caller::{Caller, call_with_timeout, sleep_between_ms};
use super::{Clients, ObservedPin, command, key_to_wire};
use crate::world::block_source::{BLOCK_BYTES, BLOCKS, block};
use crate::world::world;

/// Number of clients.
pub(super) const PINNERS: u64 = 2;
/// Number of pins of each client.
const PINS: u64 = 4;

/// Creates, renews and removes random pins until the simulation ends, and sometimes renews a claim that does not exist.
/// `number` selects the pin ids of this client.
pub(super) async fn run(clients: Clients, number: u64) {
    let mut pinner = Pinner { clients, caller: Caller::new() };
    loop {
        // Each client has pin ids of its own.
        let pin_number = number * PINS + world().rng().below(PINS);
        let pin_id: Bytes = vec![pin_number as u8 + 1; 16].into();
        let namespace_id = choose_namespace();
        let ttl_ms = world().rng().between(PIN_TTL_MS_MIN, 5_000);
        let action_percentile = world().rng().below(100);
        let via_service = world().rng().chance(30);

        match action_percentile {
            0..45 if via_service => pinner.pin_via_service(pin_id, ttl_ms).await,
            0..45 => pinner.pin(pin_id, namespace_id, ttl_ms).await,
            45..65 => pinner.renew_pin(pin_id, namespace_id, ttl_ms).await,
            65..85 if via_service => pinner.unpin_via_service(pin_id).await,
            65..85 => pinner.propose(Body::UnpinBlocks(v1::UnpinBlocks { pin_id, namespace_id })).await,
            _ if via_service => pinner.renew_without_claim_via_service().await,
            _ => pinner.renew_without_claim().await,
        }

        if world().is_healing() {
            sleep_between_ms(100, 600).await;
        } else {
            sleep_between_ms(20, 300).await;
        }
    }
}

/// A client that either proposes its commands to the leader, or calls the service of a random node.
struct Pinner {
    clients: Clients,
    caller: Caller,
}

impl Pinner {
    /// Proposes a command to the control group until it is acknowledged.
    async fn propose(&mut self, body: Body) {
        self.clients.write(&mut self.caller, GroupId::CONTROL, command(body)).await;
    }

    /// Proposes a pin of a few random blocks until it is acknowledged.
    async fn pin(&mut self, pin_id: Bytes, namespace_id: u32, ttl_ms: u64) {
        let keys = choose_keys();
        let size_bytes = keys.len() as u64 * u64::from(BLOCK_BYTES);
        let joined_keys: Vec<u8> = keys.iter().flat_map(|key| key.0).collect();
        let pin = v1::PinBlocks { pin_id, namespace_id, keys: joined_keys.into(), size_bytes, ttl_ms };
        self.propose(Body::PinBlocks(pin)).await;
    }

    /// Proposes the renewal of a pin, which may not exist. A command without keys is a renewal, and keeps the blocks of the
    /// pin.
    async fn renew_pin(&mut self, pin_id: Bytes, namespace_id: u32, ttl_ms: u64) {
        let renewal = v1::PinBlocks { pin_id, namespace_id, ttl_ms, ..Default::default() };
        self.propose(Body::PinBlocks(renewal)).await;
    }

    /// Pins a few random blocks through the service of a random node, which determines their size. Records a confirmed pin
    /// for the checks of the invariants.
    async fn pin_via_service(&mut self, pin_id: Bytes, ttl_ms: u64) {
        let keys = choose_keys().into_iter().map(key_to_wire).collect();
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

    /// Asks a random node once to remove a pin. The response is ignored, because the checks take the outcome from the log.
    async fn unpin_via_service(&mut self, pin_id: Bytes) {
        let request = Request::new(v1::UnpinBlocksRequest { pin_id });
        let node = self.caller.choose_node();
        call_with_timeout(self.caller.nodes[node].retention.unpin_blocks(request)).await;
    }

    /// Proposes the renewal of a claim that does not exist.
    async fn renew_without_claim(&mut self) {
        let renewal = command(Body::RenewClaim(choose_invalid_renewal()));
        self.clients.write(&mut self.caller, GroupId::DIRECTORY, renewal).await;
    }

    /// Asks a random node to renew a claim that does not exist.
    async fn renew_without_claim_via_service(&mut self) {
        let v1::RenewClaim { key, token, ttl_ms, .. } = choose_invalid_renewal();
        let request = Request::new(v1::RenewClaimRequest { key, token, ttl_ms });
        let node = self.caller.choose_node();
        call_with_timeout(self.caller.nodes[node].claims.renew_claim(request)).await;
    }
}

/// Returns mostly the id of the default namespace, and sometimes that of another one, which may not exist.
fn choose_namespace() -> u32 {
    let mut rng = world().rng();
    if rng.chance(75) { 0 } else { rng.between(1, 3) as u32 }
}

/// Returns a renewal with a token that no group has issued, sometimes also with an invalid duration.
fn choose_invalid_renewal() -> v1::RenewClaim {
    let mut rng = world().rng();
    let ttl_ms = if rng.chance(20) { 0 } else { rng.between(200, 4_000) };
    let key = key_to_wire(block(rng.below(BLOCKS)).key);
    let token = u64::MAX - rng.below(101);
    v1::RenewClaim { namespace_id: 0, key, token, ttl_ms }
}

/// Returns one to four different blocks that nodes may store.
fn choose_keys() -> Vec<BlockKey> {
    let mut rng = world().rng();
    let first = rng.below(BLOCKS);
    let count = rng.between(1, 4);
    (first..first + count).map(|number| block(number % BLOCKS).key).collect()
}

/// Creates, changes and deletes namespaces until the simulation ends.
pub(super) async fn change_namespaces(clients: Clients) {
    let mut caller = Caller::new();
    loop {
        let change = command(choose_namespace_change());
        clients.write(&mut caller, GroupId::CONTROL, change).await;
        sleep_between_ms(200, 1_500).await;
    }
}

/// Returns mostly a command that sets the pin quota of a namespace, and sometimes one that deletes a namespace.
fn choose_namespace_change() -> Body {
    let mut rng = world().rng();
    let name = match rng.below(4) {
        0 | 1 => "default".to_owned(),
        number => format!("tenant-{number}"),
    };
    let quota_blocks: u64 = [0, 4, 8, 12, 200][rng.index(5)];
    let pin_quota_bytes = quota_blocks * u64::from(BLOCK_BYTES);

    if rng.chance(80) {
        let spec = v1::NamespaceSpec { name, pin_quota_bytes, ..Default::default() };
        Body::PutNamespace(v1::PutNamespace { spec: Some(spec) })
    } else {
        Body::DeleteNamespace(v1::DeleteNamespace { namespace_id: rng.between(1, 4) as u32 })
    }
}
