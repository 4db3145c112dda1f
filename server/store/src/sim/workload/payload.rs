//! Simulated block names and payloads. A payload is derived from the name and version, and contains both.

use hearth_proto::{BlockId, BlockKey, NamespaceId};

/// Number of blocks in a run. They form pairs that have the same key in two namespaces.
pub(crate) const NAMES: u32 = 14;
/// The shortest payload: it contains name and version.
pub(crate) const PAYLOAD_BYTES_MIN: usize = 16;

/// The number of a block, below [`NAMES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BlockName(pub(crate) u32);

/// The version of a payload under a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PayloadVersion(pub(crate) u32);

/// The parameters that determine a payload's bytes, together with the block name.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Payload {
    pub(crate) version: PayloadVersion,
    pub(crate) len: usize,
}

impl BlockName {
    /// Returns the id under which the store knows this block. Two consecutive names share a key, in different namespaces.
    pub(crate) fn id(self) -> BlockId {
        let mut key = [0; 32];
        key[0] = (self.0 / 2) as u8;
        key[31] = key[0].wrapping_mul(37);
        BlockId { namespace: NamespaceId(self.0 % 2), key: BlockKey(key) }
    }

    /// The inverse of [`Self::id`].
    pub(crate) fn of(id: &BlockId) -> Self {
        Self(u32::from(id.key.0[0]) * 2 + id.namespace.0)
    }
}

/// Fills `payload` with the bytes of this name and version. `identify` reads both back from the first eight bytes.
pub(crate) fn fill(payload: &mut [u8], name: BlockName, version: PayloadVersion) {
    let len = payload.len();
    for (index, chunk) in payload.chunks_mut(8).enumerate() {
        let bytes = word(index, name, version, len).to_le_bytes();
        chunk.copy_from_slice(&bytes[..chunk.len()]);
    }
}

/// Reads name and version from a payload.
pub(crate) fn identify(payload: &[u8]) -> Option<(BlockName, PayloadVersion)> {
    let first_word = u64::from_le_bytes(*payload.first_chunk()?);
    let name = BlockName((first_word >> 32) as u32);
    let version = PayloadVersion(first_word as u32);
    Some((name, version))
}

/// Returns whether `payload` equals the payload that the workload generates for this name and version.
pub(crate) fn is_payload_of(payload: &[u8], name: BlockName, version: PayloadVersion) -> bool {
    let len = payload.len();
    let (whole_words, last_bytes) = payload.as_chunks::<8>();
    for (index, bytes) in whole_words.iter().enumerate() {
        if u64::from_le_bytes(*bytes) != word(index, name, version, len) {
            return false;
        }
    }
    let last_word = word(whole_words.len(), name, version, len).to_le_bytes();
    last_word.starts_with(last_bytes)
}

/// Returns the 8-byte word at `index` in the payload for this name, version and length. The first word contains the name and
/// the version.
fn word(index: usize, name: BlockName, version: PayloadVersion, len: usize) -> u64 {
    let name_and_version = (u64::from(name.0) << 32) | u64::from(version.0);
    if index == 0 {
        return name_and_version;
    }
    // A third of all payloads can be compressed, because they repeat each word 64 times.
    if version.0.is_multiple_of(3) {
        return name_and_version.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ (index as u64 / 64);
    }
    let identity = name_and_version ^ ((len as u64) << 48);
    identity.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(index as u64)
}
