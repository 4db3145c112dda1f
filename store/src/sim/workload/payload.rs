//! Names and payloads of simulated blocks. A payload depends on name and version, and contains both.

use hearth_proto::{BlockId, BlockKey, NamespaceId};

/// Number of blocks in a run. Each two of them differ only in their namespace.
pub(crate) const NAMES: u32 = 14;
/// The shortest payload: it contains name and version.
pub(crate) const PAYLOAD_BYTES_MIN: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BlockName(pub(crate) u32);

/// The version of a payload under a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PayloadVersion(pub(crate) u32);

impl BlockName {
    pub(crate) fn id(self) -> BlockId {
        let mut key = [0; 32];
        key[0] = (self.0 / 2) as u8;
        key[31] = key[0].wrapping_mul(37);
        BlockId { namespace: NamespaceId(self.0 % 2), key: BlockKey(key) }
    }

    pub(crate) fn of(id: &BlockId) -> Self {
        Self(u32::from(id.key.0[0]) * 2 + id.namespace.0)
    }
}

pub(crate) fn fill(payload: &mut [u8], name: BlockName, version: PayloadVersion) {
    let len = payload.len();
    for (index, chunk) in payload.chunks_mut(8).enumerate() {
        chunk.copy_from_slice(&word(index, name, version, len).to_le_bytes()[..chunk.len()]);
    }
}

/// Reads name and version from a payload.
pub(crate) fn identify(payload: &[u8]) -> Option<(BlockName, PayloadVersion)> {
    let word: &[u8; 8] = payload.first_chunk()?;
    let word = u64::from_le_bytes(*word);
    Some((BlockName((word >> 32) as u32), PayloadVersion(word as u32)))
}

/// Returns whether `payload` equals the payload that the workload generates for this name and version.
pub(crate) fn is_payload_of(payload: &[u8], name: BlockName, version: PayloadVersion) -> bool {
    let len = payload.len();
    let mut words = payload.chunks_exact(8);
    let whole = words
        .by_ref()
        .enumerate()
        .fold(true, |same, (index, chunk)| same & (chunk == word(index, name, version, len).to_le_bytes()));
    let rest = words.remainder();
    whole && *rest == word(len / 8, name, version, len).to_le_bytes()[..rest.len()]
}

fn word(index: usize, name: BlockName, version: PayloadVersion, len: usize) -> u64 {
    let named = u64::from(name.0) << 32 | u64::from(version.0);
    match index {
        0 => named,
        // A third of all payloads can be compressed.
        _ if version.0.is_multiple_of(3) => named.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ (index as u64 >> 6),
        _ => (named ^ (len as u64) << 48).wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(index as u64),
    }
}
