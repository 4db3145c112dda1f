//! Conversion of operations to commands and requests, and of responses to replies.

use bytes::Bytes;
use hearth_cluster::pack_runs;
use hearth_proto::{BlockDelta, BlockId, BlockKey, GroupId, NamespaceId, Tier, v1};
use v1::command::Body;
use v1::freshness;
use v1::outcome::Kind;

use crate::linearizability::{Operation, Reply, report_holds_block};

/// Number of blocks that encode the number of a reporter's last report, one bit each.
const SEQUENCE_BITS: u64 = 16;
/// The largest report number that these blocks can encode.
pub(super) const SEQUENCE_MAX: u64 = (1 << SEQUENCE_BITS) - 1;

/// The node that reports for an object. It is admitted and sends heartbeats, but has no process.
#[derive(Clone, Debug)]
pub(super) struct Reporter {
    pub(super) node_id: u64,
    pub(super) incarnation: u64,
    pub(super) boot_id: Bytes,
}

impl Reporter {
    /// Whether the id and the incarnation of a node are those of this reporter.
    pub(super) fn is(&self, node_id: u64, incarnation: u64) -> bool {
        node_id == self.node_id && incarnation == self.incarnation
    }
}

/// Returns the command that performs `operation` on the object `key`, with the Raft group that must commit it. Returns
/// `None` for a read, which is no command.
pub(super) fn build_command(
    key: u64,
    reporter: &Reporter,
    operation: &Operation,
) -> Option<(GroupId, v1::Command)> {
    let body = match *operation {
        Operation::Read => return None,
        Operation::Report { incarnation, sequence, reset } => Body::BlockReport(v1::BlockReport {
            node_id: reporter.node_id,
            incarnation,
            sequence,
            reset,
            runs: pack_runs(deltas(key, sequence).into_iter()),
            is_directory_full: false,
            is_inventory: false,
        }),
        Operation::Claim { claimant, ttl_ms } => Body::ClaimPrefill(v1::ClaimPrefill {
            namespace_id: 0,
            key: claimed_block(key),
            claimant: claimant.to_string().into_bytes().into(),
            ttl_ms,
            dead_nodes: Vec::new(),
        }),
        Operation::Renew { token, ttl_ms } => {
            Body::RenewClaim(v1::RenewClaim { namespace_id: 0, key: claimed_block(key), token, ttl_ms })
        }
        Operation::Release { token } => {
            Body::ReleaseClaim(v1::ReleaseClaim { namespace_id: 0, key: claimed_block(key), token })
        }
        Operation::Pin { ttl_ms } => Body::PinBlocks(v1::PinBlocks {
            pin_id: pin_id(key),
            namespace_id: 0,
            size_bytes: 1,
            keys: claimed_block(key),
            ttl_ms,
        }),
        // A command without keys renews an existing pin.
        Operation::Repin { ttl_ms } => Body::PinBlocks(v1::PinBlocks {
            pin_id: pin_id(key),
            namespace_id: 0,
            size_bytes: 0,
            keys: Bytes::new(),
            ttl_ms,
        }),
        Operation::Unpin => Body::UnpinBlocks(v1::UnpinBlocks { pin_id: pin_id(key), namespace_id: 0 }),
    };

    let group = match body {
        Body::PinBlocks(_) | Body::UnpinBlocks(_) => GroupId::CONTROL,
        _ => GroupId::DIRECTORY,
    };
    Some((group, v1::Command { version: 1, stamp_ms: 0, body: Some(body) }))
}

/// Converts the outcome of a command to the reply that the history records. Returns `None` if the model has no such reply.
pub(super) fn interpret_outcome(kind: &Kind) -> Option<Reply> {
    let reply = match kind {
        Kind::ReportApplied(applied) => Reply::Applied { next: applied.next_sequence },
        Kind::ReportGap(gap) => Reply::Gap { next: gap.next_sequence },
        Kind::Superseded(by) => Reply::Superseded { incarnation: by.incarnation },
        Kind::ClaimGranted(granted) => Reply::Granted { token: granted.token, end_ms: granted.expires_at_ms },
        Kind::ClaimHeld(held) => {
            // A claimant is the number of its client, as text.
            let text = std::str::from_utf8(&held.claimant).ok()?;
            let claimant = text.parse().ok()?;
            Reply::Held { claimant, end_ms: held.expires_at_ms }
        }
        Kind::BlockPresent(_) => Reply::Present,
        Kind::ClaimEnded(_) => Reply::Gone,
        Kind::Pinned(pinned) => Reply::Pinned { end_ms: pinned.expires_at_ms },
        Kind::Done(done) => Reply::Done { changed: done.changed },
        Kind::Refused(refused) if refused.reason() == v1::RefusalReason::UnknownPin => Reply::Gone,
        _ => return None,
    };
    Some(reply)
}

/// Returns a linearizable lookup of the blocks that encode the number of the last report of the object `key`: one block for
/// each bit, the lowest bit first.
pub(super) fn lookup_request(key: u64) -> v1::LookupBlocksRequest {
    let linearizable = freshness::Kind::Linearizable(v1::Linearizable {});
    v1::LookupBlocksRequest {
        is_local_only: false,
        runs: Vec::new(),
        preferred_node_id: 0,
        put_bytes: 0,
        slow_node_ids: Vec::new(),
        keys: (0..SEQUENCE_BITS).map(|bit| block(key, bit)).collect(),
        freshness: Some(v1::Freshness { kind: Some(linearizable) }),
    }
}

/// Decodes the number of the last report from the response to `lookup_request`. A bit is set if `reporter` has a replica of
/// the block of that bit.
pub(super) fn decode_lookup(reporter: &Reporter, response: &v1::LookupBlocksResponse) -> Reply {
    let mut last = 0;
    for block in response.blocks.iter().rev() {
        last <<= 1;
        if block.replicas.iter().any(|replica| reporter.is(replica.node_id, replica.incarnation)) {
            last |= 1;
        }
    }
    Reply::Value { last }
}

/// Returns the changes in the report `sequence` of the object `key`. They add the block of each bit that is set in
/// `sequence` and remove the others, so that a lookup can read the number back. The last change adds or removes the block
/// that clients claim.
fn deltas(key: u64, sequence: u64) -> Vec<BlockDelta> {
    let mut deltas = Vec::new();
    for bit in 0..SEQUENCE_BITS {
        let is_set = sequence & (1 << bit) != 0;
        deltas.push(delta(&block(key, bit), is_set));
    }
    deltas.push(delta(&claimed_block(key), report_holds_block(sequence)));
    deltas
}

/// Returns the addition or the removal of a block of one byte in the reporter's memory.
fn delta(block_key: &[u8], added: bool) -> BlockDelta {
    let key = BlockKey(block_key.try_into().expect("a key has 32 bytes"));
    let id = BlockId { namespace: NamespaceId::DEFAULT, key };
    BlockDelta { id, tier: Tier::Host, added, payload_len: 1 }
}

/// Returns the id of the only pin of the object `key`.
fn pin_id(key: u64) -> Bytes {
    claimed_block(key).slice(..16)
}

/// Returns the key of the block that clients claim or pin.
fn claimed_block(key: u64) -> Bytes {
    block(key, SEQUENCE_BITS)
}

/// Returns the block key of block `number` of the object `key`. It is distributed over the ranges of the directory, as
/// real keys are.
fn block(key: u64, number: u64) -> Bytes {
    let seed = ((key << 8) | number).wrapping_add(1);
    let distributed = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mut bytes = [0x5c; 32];
    bytes[..8].copy_from_slice(&distributed.to_le_bytes());
    bytes[8..16].copy_from_slice(&seed.to_le_bytes());
    bytes.to_vec().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lookup_decodes_the_sequence_that_a_report_encodes() {
        let reporter = Reporter { node_id: 7, incarnation: 1, boot_id: Bytes::new() };
        for sequence in [1, 2, 300, SEQUENCE_MAX] {
            let deltas = deltas(3, sequence);
            let added = |key: &Bytes| deltas.iter().any(|delta| delta.id.key.0 == key[..] && delta.added);
            let here = v1::Replica { node_id: 7, incarnation: 1, tier: 2 };
            let elsewhere = v1::Replica { node_id: 8, incarnation: 1, tier: 2 };
            let replicas = |key: &Bytes| if added(key) { vec![here] } else { vec![elsewhere] };
            let asked = lookup_request(3);
            let blocks = asked.keys.iter().map(|key| v1::BlockReplicas { replicas: replicas(key) });
            let found = v1::LookupBlocksResponse { blocks: blocks.collect(), ..Default::default() };
            assert_eq!(decode_lookup(&reporter, &found), Reply::Value { last: sequence });
            assert_eq!(added(&claimed_block(3)), report_holds_block(sequence));
        }
    }
}
