//! Command versions and constructors.

use bytes::Bytes;
use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use hearth_proto::{BlockKey, is_next_release, v1};
use v1::command::Body;

/// Largest command that a leader accepts into the log.
pub(crate) const COMMAND_BYTES_MAX: usize = 1 << 20;

const _: () = assert!(
    CHAIN_BLOCKS_MAX * 32 + 4_096 <= COMMAND_BYTES_MAX,
    "the keys of a chain must fit into a command"
);

/// The command version that every cluster allows.
pub(crate) const FIRST_VERSION: u32 = 1;

/// The command version that 0.2.0 added.
pub(crate) const SECOND_VERSION: u32 = 2;

/// The newest command version of this release.
const RELEASE_VERSION: u32 = SECOND_VERSION;

/// Returns the newest command version that this process applies.
///
/// A process that acts as the next release knows one version more. Its commands have the same effects as those of this
/// release.
pub(crate) fn newest_version() -> u32 {
    if is_next_release() { RELEASE_VERSION + 1 } else { RELEASE_VERSION }
}

/// Creates a command. The leader adds the stamp.
///
/// A command has the oldest version that can express it, so that a cluster keeps working during an upgrade.
pub(crate) fn new(body: Body) -> v1::Command {
    let version = match body {
        // Stands for a new feature, so that the test of upgrades has a command that old builds must not receive.
        Body::PutPolicy(_) if is_next_release() => newest_version(),
        Body::CreateSaltSecret(_) | Body::ReportDrives(_) | Body::DeclareDestroyed(_) => SECOND_VERSION,
        _ => FIRST_VERSION,
    };
    v1::Command { version, stamp_ms: 0, body: Some(body) }
}

/// Returns the version that a build must know in order to apply a command.
///
/// The command that finalizes a version needs that version. It cannot state so itself, because a leader refuses commands
/// of a version until that version is finalized.
pub(crate) fn required_version(command: &v1::Command) -> u32 {
    match &command.body {
        Some(Body::FinalizeVersion(finalize)) => command.version.max(finalize.version),
        _ => command.version,
    }
}

/// Splits concatenated block keys. Returns `None` if there are too many, or if the last one is incomplete.
pub(crate) fn unpack_keys(bytes: &[u8]) -> Option<Vec<BlockKey>> {
    let (keys, rest) = bytes.as_chunks::<32>();
    if !rest.is_empty() || keys.len() > CHAIN_BLOCKS_MAX {
        return None;
    }
    Some(keys.iter().copied().map(BlockKey).collect())
}

/// Concatenates block keys.
pub(crate) fn pack_keys<'a>(keys: impl IntoIterator<Item = &'a BlockKey>) -> Bytes {
    let packed: Vec<u8> = keys.into_iter().flat_map(|key| key.0).collect();
    packed.into()
}
