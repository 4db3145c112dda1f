//! Workers that claim the same blocks. They renew claims in time or too late, and release them or let them expire.

use std::time::Duration;

use bytes::Bytes;
use hearth_proto::limits::CLAIM_TTL_MS_MIN;
use hearth_proto::v1::claim_block_response::Result as Claimed;
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{BlockId, GroupId, v1};
use tonic::Request;

use super::caller::{Caller, call_with_timeout, sleep_between_ms};
use super::{AcknowledgedWrite, Clients, command, key_to_wire};
use crate::world::block_source::{BLOCKS, block};
use crate::world::world;

/// Number of workers.
pub(super) const CLAIMANTS: u64 = 3;
/// Blocks that no node ever stores. There are few, so that workers compete for them.
const CLAIMED_BLOCKS: u64 = 3;
/// Number of the first of these blocks.
const FIRST_CLAIMED_BLOCK: u64 = 500;

/// Claims random blocks until the simulation ends. The worker holds a claim that it is granted, and watches a claim that
/// another worker holds. `number` distinguishes the names of the workers.
pub(super) async fn run(clients: Clients, number: u64) {
    let mut worker = Worker { clients, caller: Caller::new(), name: format!("worker-{number}").into() };
    loop {
        let id = choose_block();
        let ttl_ms = world().rng().between(CLAIM_TTL_MS_MIN, 1_500);
        let via_service = world().rng().chance(50);

        let outcome = if via_service {
            worker.claim_via_service(&id, ttl_ms).await
        } else {
            Some(worker.propose_claim(&id, ttl_ms).await)
        };
        match outcome {
            Some(Kind::ClaimGranted(granted)) => worker.hold_claim(&id, granted.token, ttl_ms).await,
            Some(Kind::ClaimHeld(_)) => worker.watch(&id).await,
            _ => {}
        }

        if world().is_healing() {
            sleep_between_ms(100, 600).await;
        } else {
            sleep_between_ms(10, 250).await;
        }
    }
}

/// A client that claims one block at a time.
struct Worker {
    clients: Clients,
    caller: Caller,
    name: Bytes,
}

impl Worker {
    /// Claims a block through a random node's service, and records the response as an acknowledged write. Returns the
    /// outcome, or `None` if the call fails.
    async fn claim_via_service(&mut self, id: &BlockId, ttl_ms: u64) -> Option<Kind> {
        let keys = vec![key_to_wire(id.key)];
        let request = Request::new(v1::ClaimBlockRequest { keys, claimant: self.name.clone(), ttl_ms });
        let node = self.caller.choose_node();
        let answer = call_with_timeout(self.caller.nodes[node].claims.claim_block(request)).await?;

        let outcome = match answer.result {
            Some(Claimed::Granted(granted)) => Kind::ClaimGranted(granted),
            Some(Claimed::Held(held)) => Kind::ClaimHeld(held),
            None => Kind::BlockPresent(v1::BlockPresent {}),
        };
        self.clients.record_write(AcknowledgedWrite {
            group: GroupId(answer.group_id),
            index: answer.log_index,
            command: None,
            outcome: outcome.clone(),
        });
        Some(outcome)
    }

    /// Proposes the claim to the leader until it is acknowledged.
    async fn propose_claim(&mut self, id: &BlockId, ttl_ms: u64) -> Kind {
        let claim = v1::ClaimPrefill {
            namespace_id: id.namespace.0,
            key: key_to_wire(id.key),
            claimant: self.name.clone(),
            ttl_ms,
            dead_nodes: Vec::new(),
        };
        self.propose(Body::ClaimPrefill(claim)).await
    }

    /// Renews a granted claim up to three times, sometimes too late, and then releases it or lets it expire. Stops at the
    /// first renewal that is not granted.
    async fn hold_claim(&mut self, id: &BlockId, token: u64, ttl_ms: u64) {
        let renewal_count = world().rng().below(4);
        for _ in 0..renewal_count {
            tokio::time::sleep(choose_renewal_delay(ttl_ms)).await;
            let renewal =
                v1::RenewClaim { namespace_id: id.namespace.0, key: key_to_wire(id.key), token, ttl_ms };
            let outcome = self.propose(Body::RenewClaim(renewal)).await;
            if !matches!(outcome, Kind::ClaimGranted(_)) {
                return;
            }
        }

        let lets_claim_expire = world().rng().chance(50);
        if !lets_claim_expire {
            self.release_claim(id, token).await;
        }
    }

    /// Releases a claim, either through the service of a random node or by a proposal to the leader.
    async fn release_claim(&mut self, id: &BlockId, token: u64) {
        let key = key_to_wire(id.key);
        let via_service = world().rng().chance(30);
        if via_service {
            let request = Request::new(v1::ReleaseClaimRequest { key, token });
            let node = self.caller.choose_node();
            call_with_timeout(self.caller.nodes[node].claims.release_claim(request)).await;
        } else {
            let release = v1::ReleaseClaim { namespace_id: id.namespace.0, key, token };
            self.propose(Body::ReleaseClaim(release)).await;
        }
    }

    /// Proposes a command to the directory group until it is acknowledged.
    async fn propose(&mut self, body: Body) -> Kind {
        self.clients.write(&mut self.caller, GroupId::DIRECTORY, command(body)).await
    }

    /// Asks a random node to wait until the claim on a block ends. The response is only added to the trace.
    async fn watch(&mut self, id: &BlockId) {
        let request = Request::new(v1::WatchClaimRequest { key: key_to_wire(id.key), wait_ms: 0 });
        let node = self.caller.choose_node();
        let end = call_with_timeout(self.caller.nodes[node].claims.watch_claim(request)).await;
        world().record_event(&format!("a watch on {} ends with {end:?}", world().machines[node].name));
    }
}

/// Returns the block to claim next. Some are blocks that nodes store, because storing a block ends its claim.
fn choose_block() -> BlockId {
    let mut rng = world().rng();
    if rng.chance(70) {
        block(FIRST_CLAIMED_BLOCK + rng.below(CLAIMED_BLOCKS))
    } else {
        block(rng.below(BLOCKS))
    }
}

/// Returns the time until a claim is renewed: mostly a part of its duration, sometimes more than all of it.
fn choose_renewal_delay(ttl_ms: u64) -> Duration {
    let mut rng = world().rng();
    let is_in_time = rng.chance(70);
    let delay_ms = if is_in_time { ttl_ms * rng.between(10, 80) / 100 } else { ttl_ms + rng.below(1_000) };
    Duration::from_millis(delay_ms)
}
