//! Workers that claim the same blocks. They renew claims in time or too late, and release them or let them expire.

use std::time::Duration;

use bytes::Bytes;
use hearth_proto::limits::CLAIM_TTL_MS_MIN;
use hearth_proto::v1::claim_block_response::Result as Claimed;
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{BlockId, GroupId, v1};
use tonic::Request;

use super::caller::{Caller, call_with_timeout, pause};
use super::{AcknowledgedWrite, Clients, command};
use crate::world::block_source::{BLOCKS, block};
use crate::world::world;

/// Number of workers.
pub(super) const CLAIMANTS: u64 = 3;
/// Blocks that no node ever stores. There are few, so that workers compete for them.
const CLAIMED_BLOCKS: u64 = 3;
/// Number of the first of these blocks.
const FIRST_CLAIMED_BLOCK: u64 = 500;

/// Runs one worker until the simulation ends.
pub(super) async fn run(clients: Clients, number: u64) {
    let mut worker = Worker { clients, caller: Caller::new(), name: format!("worker-{number}").into() };
    loop {
        let (id, ttl_ms, via_service) = {
            let mut rng = world().rng();
            // Claim blocks that nodes store as well: storing a block ends its claim.
            let number = if rng.chance(70) {
                FIRST_CLAIMED_BLOCK + rng.below(CLAIMED_BLOCKS)
            } else {
                rng.below(BLOCKS)
            };
            (block(number), rng.between(CLAIM_TTL_MS_MIN, 1_500), rng.chance(50))
        };
        let outcome = match via_service {
            true => worker.claim_via_service(&id, ttl_ms).await,
            false => Some(worker.propose_claim(&id, ttl_ms).await),
        };
        match outcome {
            Some(Kind::ClaimGranted(granted)) => worker.hold_claim(&id, granted.token, ttl_ms).await,
            Some(Kind::ClaimHeld(_)) => worker.watch(&id).await,
            _ => {}
        }
        if world().is_healing() { pause(100, 600).await } else { pause(10, 250).await }
    }
}

struct Worker {
    clients: Clients,
    caller: Caller,
    name: Bytes,
}

impl Worker {
    /// Claims a block through the service of a random node.
    async fn claim_via_service(&mut self, id: &BlockId, ttl_ms: u64) -> Option<Kind> {
        let keys = vec![id.key.0.to_vec().into()];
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
        let ((namespace_id, key), claimant) = (namespace_and_key(id), self.name.clone());
        let claim = v1::ClaimPrefill { namespace_id, key, claimant, ttl_ms, dead_nodes: Vec::new() };
        self.clients.write(&mut self.caller, GroupId::DIRECTORY, command(Body::ClaimPrefill(claim))).await
    }

    /// Renews the claim up to three times, then releases it or lets it expire.
    async fn hold_claim(&mut self, id: &BlockId, token: u64, ttl_ms: u64) {
        let (namespace_id, key) = namespace_and_key(id);
        let renewals = world().rng().below(4);
        for _ in 0..renewals {
            let wait_ms = {
                let mut rng = world().rng();
                if rng.chance(70) { ttl_ms * rng.between(10, 80) / 100 } else { ttl_ms + rng.below(1_000) }
            };
            tokio::time::sleep(Duration::from_millis(wait_ms)).await;
            let renew = v1::RenewClaim { namespace_id, key: key.clone(), token, ttl_ms };
            let renew = command(Body::RenewClaim(renew));
            let outcome = self.clients.write(&mut self.caller, GroupId::DIRECTORY, renew).await;
            if !matches!(outcome, Kind::ClaimGranted(_)) {
                return;
            }
        }
        if world().rng().chance(50) {
            return;
        }
        if world().rng().chance(30) {
            let request = Request::new(v1::ReleaseClaimRequest { key, token });
            let node = self.caller.choose_node();
            call_with_timeout(self.caller.nodes[node].claims.release_claim(request)).await;
            return;
        }
        let release = command(Body::ReleaseClaim(v1::ReleaseClaim { namespace_id, key, token }));
        self.clients.write(&mut self.caller, GroupId::DIRECTORY, release).await;
    }

    /// Waits on a random node until the block can be claimed.
    async fn watch(&mut self, id: &BlockId) {
        let request = Request::new(v1::WatchClaimRequest { key: id.key.0.to_vec().into(), wait_ms: 0 });
        let node = self.caller.choose_node();
        let end = call_with_timeout(self.caller.nodes[node].claims.watch_claim(request)).await;
        world().record_event(&format!("a watch on {} ends with {end:?}", world().machines[node].name));
    }
}

fn namespace_and_key(id: &BlockId) -> (u32, Bytes) {
    (id.namespace.0, id.key.0.to_vec().into())
}
