//! Constructors for commands. Each command has the oldest format that can express it.

use bytes::Bytes;
use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use hearth_proto::{BlockKey, v1};
use v1::command::Body;

/// Largest command that a leader accepts into the log.
pub(crate) const COMMAND_BYTES_MAX: usize = 1 << 20;

const _: () = assert!(CHAIN_BLOCKS_MAX * 32 + 4_096 <= COMMAND_BYTES_MAX);

/// The newest command format that this build applies.
pub(crate) const VERSION: u32 = 6;

/// The first version with several directory groups.
pub(crate) const SPLIT_SINCE: u32 = 2;

/// The first version whose stamps advance the replicated time. Older builds have no replicated time, so commands that
/// they may have applied must not advance it: all replicas have to agree.
pub(crate) const TIME_SINCE: u32 = 3;
/// The first version with zones, observers, drained and removed nodes, and finalized versions.
pub(crate) const MEMBERSHIP_SINCE: u32 = 3;

/// The first version that compares a node's inventory with its replicas in the directory.
pub(crate) const RESYNC_SINCE: u32 = 3;

/// The first version whose reports identify blocks by fingerprint.
pub(crate) const RUNS_SINCE: u32 = 3;

/// The first version with RDMA addresses of nodes.
pub(crate) const RDMA_SINCE: u32 = 4;

/// The first version in which a node replaces a lost one of the same name, registrations reveal old folders, a
/// cluster can be recovered, engines are registered in it, and the states of its members are compared.
pub(crate) const REPLACEMENT_SINCE: u32 = 5;

/// The first version whose pins, claims and retentions leave space for those of other namespaces.
pub(crate) const SHARES_SINCE: u32 = 6;
/// The first version in which a recovery skips namespace ids.
pub(crate) const SKIPPED_IDS_SINCE: u32 = 6;

/// Creates a command in the oldest format that can express it. The leader adds the stamp.
pub(crate) fn new(body: Body) -> v1::Command {
    let version = match &body {
        Body::BootstrapCluster(bootstrap) if bootstrap.finalized_version > 0 => REPLACEMENT_SINCE,
        Body::BootstrapCluster(bootstrap) => match &bootstrap.first_node {
            Some(first) if !first.zone.is_empty() => MEMBERSHIP_SINCE,
            _ if bootstrap.directory_groups > 1 => SPLIT_SINCE,
            _ => 1,
        },
        Body::AdmitNode(admit) if admit.replaces_same_name => REPLACEMENT_SINCE,
        Body::RecoverCluster(_) | Body::PutEngine(_) | Body::RemoveEngine(_) | Body::CheckState(_) => {
            REPLACEMENT_SINCE
        }
        Body::AdmitNode(admit) if !admit.zone.is_empty() => MEMBERSHIP_SINCE,
        Body::RegisterNode(register) if register.start_count > 0 => REPLACEMENT_SINCE,
        Body::RegisterNode(register) if !register.rdma_address.is_empty() => RDMA_SINCE,
        Body::RegisterNode(register) if !register.zone.is_empty() || register.never_votes => MEMBERSHIP_SINCE,
        Body::DrainNode(_) | Body::RemoveNode(_) | Body::FinalizeVersion(_) => MEMBERSHIP_SINCE,
        Body::BlockReport(report) if !report.runs.is_empty() => RUNS_SINCE,
        Body::ResyncNode(_) => RESYNC_SINCE,
        Body::PutNamespace(_)
        | Body::DeleteNamespace(_)
        | Body::PinBlocks(_)
        | Body::UnpinBlocks(_)
        | Body::PutPolicy(_)
        | Body::ClaimPrefill(_)
        | Body::RenewClaim(_)
        | Body::ReleaseClaim(_)
        | Body::SetRetention(_)
        | Body::AdvanceTime(_) => TIME_SINCE,
        _ => 1,
    };
    v1::Command { version, stamp_ms: 0, body: Some(body) }
}

/// Splits concatenated block keys. Returns `None` if there are too many, or if the last one is incomplete.
pub(crate) fn unpack_keys(bytes: &[u8]) -> Option<Vec<BlockKey>> {
    let (keys, rest) = bytes.as_chunks::<32>();
    (rest.is_empty() && keys.len() <= CHAIN_BLOCKS_MAX).then(|| keys.iter().copied().map(BlockKey).collect())
}

/// Concatenates block keys.
pub(crate) fn pack_keys<'a>(keys: impl IntoIterator<Item = &'a BlockKey>) -> Bytes {
    let packed: Vec<u8> = keys.into_iter().flat_map(|key| key.0).collect();
    packed.into()
}
