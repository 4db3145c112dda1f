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

/// Returns the group and the command of an operation, or `None` for a read.
pub(super) fn build_command(
    key: u64,
    reporter: &Reporter,
    operation: &Operation,
) -> Option<(GroupId, v1::Command)> {
    let of =
        |group: GroupId, body: Body| Some((group, v1::Command { version: 1, stamp_ms: 0, body: Some(body) }));
    let directory = |body: Body| of(GroupId::DIRECTORY, body);
    match *operation {
        Operation::Read => None,
        Operation::Report { incarnation, sequence, reset } => {
            let (node_id, runs) = (reporter.node_id, pack_runs(deltas(key, sequence).into_iter()));
            directory(Body::BlockReport(v1::BlockReport {
                node_id,
                incarnation,
                sequence,
                reset,
                runs,
                is_directory_full: false,
                is_inventory: false,
            }))
        }
        Operation::Claim { claimant, ttl_ms } => directory(Body::ClaimPrefill(v1::ClaimPrefill {
            namespace_id: 0,
            key: claimed_block(key),
            claimant: claimant.to_string().into_bytes().into(),
            ttl_ms,
            dead_nodes: Vec::new(),
        })),
        Operation::Renew { token, ttl_ms } => directory(Body::RenewClaim(v1::RenewClaim {
            namespace_id: 0,
            key: claimed_block(key),
            token,
            ttl_ms,
        })),
        Operation::Release { token } => directory(Body::ReleaseClaim(v1::ReleaseClaim {
            namespace_id: 0,
            key: claimed_block(key),
            token,
        })),
        Operation::Pin { ttl_ms } => {
            of(GroupId::CONTROL, Body::PinBlocks(pin(key, ttl_ms, claimed_block(key))))
        }
        Operation::Repin { ttl_ms } => of(GroupId::CONTROL, Body::PinBlocks(pin(key, ttl_ms, Bytes::new()))),
        Operation::Unpin => {
            let unpin = v1::UnpinBlocks { pin_id: pin_id(key), namespace_id: 0 };
            of(GroupId::CONTROL, Body::UnpinBlocks(unpin))
        }
    }
}

/// Converts an outcome to a reply. Returns `None` if no operation can have this outcome.
pub(super) fn interpret_outcome(kind: &Kind) -> Option<Reply> {
    let reply = match kind {
        Kind::ReportApplied(applied) => Reply::Applied { next: applied.next_sequence },
        Kind::ReportGap(gap) => Reply::Gap { next: gap.next_sequence },
        Kind::Superseded(by) => Reply::Superseded { incarnation: by.incarnation },
        Kind::ClaimGranted(granted) => Reply::Granted { token: granted.token, end_ms: granted.expires_at_ms },
        Kind::ClaimHeld(held) => {
            let claimant = std::str::from_utf8(&held.claimant).ok()?.parse().ok()?;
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

/// Returns a lookup of the blocks that encode the number of an object's last report.
pub(super) fn lookup_request(key: u64) -> v1::LookupBlocksRequest {
    let linearizable = freshness::Kind::Linearizable(v1::Linearizable {});
    v1::LookupBlocksRequest {
        put_bytes: 0,
        is_use: false,
        slow_node_ids: Vec::new(),
        keys: (0..SEQUENCE_BITS).map(|bit| block(key, bit)).collect(),
        freshness: Some(v1::Freshness { kind: Some(linearizable) }),
    }
}

/// Decodes the number of the last report from a lookup.
pub(super) fn decode_lookup(reporter: &Reporter, found: &v1::LookupBlocksResponse) -> Reply {
    let holds = |block: &v1::BlockReplicas| {
        let is_it = |replica: &v1::Replica| {
            (replica.node_id, replica.incarnation) == (reporter.node_id, reporter.incarnation)
        };
        u64::from(block.replicas.iter().any(is_it))
    };
    let last = found.blocks.iter().rev().fold(0, |number, block| number << 1 | holds(block));
    Reply::Value { last }
}

/// Returns the deltas of a report, which set the state of every block of the reporter.
fn deltas(key: u64, sequence: u64) -> Vec<BlockDelta> {
    let bits = (0..SEQUENCE_BITS).map(|bit| (block(key, bit), sequence >> bit & 1 == 1));
    let claimed = (claimed_block(key), report_holds_block(sequence));
    let delta = |(block, added): (Bytes, bool)| {
        let key = BlockKey(block[..].try_into().expect("a key has 32 bytes"));
        BlockDelta {
            id: BlockId { namespace: NamespaceId::DEFAULT, key },
            tier: Tier::Host,
            added,
            payload_len: 1,
        }
    };
    bits.chain([claimed]).map(delta).collect()
}

fn pin(key: u64, ttl_ms: u64, keys: Bytes) -> v1::PinBlocks {
    v1::PinBlocks {
        pin_id: pin_id(key),
        namespace_id: 0,
        size_bytes: u64::from(!keys.is_empty()),
        keys,
        ttl_ms,
    }
}

fn pin_id(key: u64) -> Bytes {
    claimed_block(key).slice(..16)
}

/// Returns the key of the block that clients claim or pin.
fn claimed_block(key: u64) -> Bytes {
    block(key, SEQUENCE_BITS)
}

/// Returns a key that is distributed over the ranges of the directory, as real keys are.
fn block(key: u64, number: u64) -> Bytes {
    let seed = (key << 8 | number).wrapping_add(1);
    let mut bytes = [0x5c; 32];
    bytes[..8].copy_from_slice(&seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes());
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
