//! Delta encoding for block reports.
//!
//! A report consists of runs: fingerprints of blocks whose deltas share all other fields. `command.proto` specifies the
//! bytes.

use bytes::Bytes;
use hearth_proto::{BlockDelta, Fingerprint, NamespaceId, Tier};

/// Run header size.
const RUN_HEADER_BYTES: usize = 14;
/// Offset of the block count in a header. It is the last field.
const BLOCK_COUNT_OFFSET: usize = 10;

/// A change of a node's replicas, as the directory applies it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FingerprintDelta {
    pub(crate) fingerprint: Fingerprint,
    pub(crate) tier: Tier,
    pub(crate) added: bool,
    /// Length of the block's payload in bytes.
    pub(crate) payload_len: u32,
}

/// Encodes a node's block changes for a block report's `runs` field, in the order given. Consecutive changes with the same
/// namespace, tier, direction and payload length form a run, which has one header and a fingerprint for each block.
pub fn pack_runs(deltas: impl ExactSizeIterator<Item = BlockDelta>) -> Bytes {
    // The capacity assumes few runs, which is usual. Even if each run has only one delta, the buffer grows only once.
    let mut out: Vec<u8> = Vec::with_capacity(deltas.len() * Fingerprint::BYTES + 8 * RUN_HEADER_BYTES);
    // A run's block count is known only at its end, so `finish` writes it into the header afterwards.
    let mut open_run: Option<OpenRun> = None;
    for delta in deltas {
        let header = RunHeader::of(&delta);
        let continues_run = open_run.is_some_and(|run| run.header == header);
        if !continues_run {
            if let Some(run) = open_run {
                run.finish(&mut out);
            }
            open_run = Some(OpenRun { header, offset: out.len() });
            out.extend_from_slice(&header.encode());
        }
        out.extend_from_slice(&Fingerprint::of(&delta.id).to_bytes());
    }
    if let Some(run) = open_run {
        run.finish(&mut out);
    }
    out.into()
}

/// Returns the deltas of a report in their order, without copying the report. Returns `None` if they are malformed.
pub(crate) fn unpack_runs(bytes: &[u8]) -> Option<impl Iterator<Item = FingerprintDelta>> {
    // All runs are checked first, so that no part of a malformed report is applied.
    let mut unchecked = bytes;
    while !unchecked.is_empty() {
        PackedRun::read(&mut unchecked)?;
    }

    let mut unread = bytes;
    let runs = std::iter::from_fn(move || PackedRun::read(&mut unread));
    Some(runs.flat_map(PackedRun::deltas))
}

/// The fields that the deltas of a run share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RunHeader {
    namespace: NamespaceId,
    tier: Tier,
    added: bool,
    payload_len: u32,
}

impl RunHeader {
    fn of(delta: &BlockDelta) -> Self {
        let BlockDelta { id, tier, added, payload_len } = *delta;
        Self { namespace: id.namespace, tier, added, payload_len }
    }

    /// Encodes the header of a run that is still empty.
    fn encode(self) -> [u8; RUN_HEADER_BYTES] {
        let mut head = [0; RUN_HEADER_BYTES];
        head[..4].copy_from_slice(&self.namespace.0.to_le_bytes());
        head[4] = self.tier as u8;
        head[5] = u8::from(self.added);
        head[6..BLOCK_COUNT_OFFSET].copy_from_slice(&self.payload_len.to_le_bytes());
        head
    }

    /// Decodes the fields before the number of blocks. Returns `None` if the tier or the direction is invalid.
    fn decode(bytes: &[u8; BLOCK_COUNT_OFFSET]) -> Option<Self> {
        let namespace = *bytes.first_chunk::<4>()?;
        let [_, _, _, _, tier, added, payload_len @ ..] = *bytes;
        let added = match added {
            0 => false,
            1 => true,
            _ => return None,
        };
        Some(Self {
            namespace: NamespaceId(u32::from_le_bytes(namespace)),
            tier: Tier::from_wire(tier)?,
            added,
            payload_len: u32::from_le_bytes(payload_len),
        })
    }
}

/// The run to which [`pack_runs`] appends fingerprints. Its header has no block count yet.
#[derive(Clone, Copy)]
struct OpenRun {
    header: RunHeader,
    /// Where the header starts in the output.
    offset: usize,
}

impl OpenRun {
    /// Writes the block count into the header. The run ends where `out` ends.
    fn finish(self, out: &mut [u8]) {
        let (header, fingerprints) = out[self.offset..].split_at_mut(RUN_HEADER_BYTES);
        let block_count = (fingerprints.len() / Fingerprint::BYTES) as u32;
        header[BLOCK_COUNT_OFFSET..].copy_from_slice(&block_count.to_le_bytes());
    }
}

/// One run in the bytes of a report.
struct PackedRun<'a> {
    header: RunHeader,
    fingerprints: &'a [[u8; Fingerprint::BYTES]],
}

impl<'a> PackedRun<'a> {
    /// Reads the first run, and advances `bytes` past it. Returns `None` if there is none, or if it is malformed.
    fn read(bytes: &mut &'a [u8]) -> Option<Self> {
        let (fields, rest) = bytes.split_first_chunk::<BLOCK_COUNT_OFFSET>()?;
        let header = RunHeader::decode(fields)?;

        let (block_count, rest) = rest.split_first_chunk::<4>()?;
        let block_count = u32::from_le_bytes(*block_count) as usize;
        // `pack_runs` never writes an empty run.
        if block_count == 0 {
            return None;
        }

        let fingerprints_len = block_count.checked_mul(Fingerprint::BYTES)?;
        let (fingerprints, rest) = rest.split_at_checked(fingerprints_len)?;
        *bytes = rest;
        Some(Self { header, fingerprints: fingerprints.as_chunks().0 })
    }

    fn deltas(self) -> impl Iterator<Item = FingerprintDelta> {
        let RunHeader { namespace, tier, added, payload_len } = self.header;
        self.fingerprints.iter().map(move |bytes| FingerprintDelta {
            fingerprint: Fingerprint::from_bytes(namespace, bytes),
            tier,
            added,
            payload_len,
        })
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::{BlockId, BlockKey};
    use proptest::prelude::*;

    use super::*;

    fn delta() -> impl Strategy<Value = BlockDelta> {
        (any::<u8>(), 0..2u32, 0..4usize, any::<bool>(), 1..3u32).prop_map(
            |(key, namespace, tier, added, payload_len)| BlockDelta {
                id: BlockId { namespace: NamespaceId(namespace), key: BlockKey([key; 32]) },
                tier: Tier::ALL[tier],
                added,
                payload_len,
            },
        )
    }

    fn to_fingerprint_delta(delta: &BlockDelta) -> FingerprintDelta {
        let BlockDelta { id, tier, added, payload_len } = *delta;
        FingerprintDelta { fingerprint: Fingerprint::of(&id), tier, added, payload_len }
    }

    fn unpacked(runs: &[u8]) -> Option<Vec<FingerprintDelta>> {
        unpack_runs(runs).map(Iterator::collect)
    }

    proptest! {
        #[test]
        fn deltas_round_trip_in_order(runs in prop::collection::vec((delta(), 1..6usize), 0..12)) {
            let deltas: Vec<BlockDelta> =
                runs.into_iter().flat_map(|(delta, count)| std::iter::repeat_n(delta, count)).collect();
            let expected = deltas.iter().map(to_fingerprint_delta).collect();
            prop_assert_eq!(unpacked(&pack_runs(deltas.into_iter())), Some(expected));
        }

        #[test]
        fn arbitrary_bytes_are_refused_or_read(bytes in prop::collection::vec(0..3u8, 0..200)) {
            if let Some(deltas) = unpacked(&bytes) {
                prop_assert!(deltas.len() * Fingerprint::BYTES < bytes.len().max(1));
            }
        }
    }

    #[test]
    fn malformed_runs_are_refused() {
        let id = BlockId { namespace: NamespaceId(7), key: BlockKey([1; 32]) };
        let delta = BlockDelta { id, tier: Tier::Nvme, added: true, payload_len: 9 };
        let good = pack_runs([delta, delta].into_iter());
        assert_eq!(good.len(), RUN_HEADER_BYTES + 2 * Fingerprint::BYTES);
        assert_eq!(good[..RUN_HEADER_BYTES], [7, 0, 0, 0, 3, 1, 9, 0, 0, 0, 2, 0, 0, 0]);
        let flip = |at: usize, value: u8| {
            let mut bad = good.to_vec();
            bad[at] = value;
            bad
        };
        let bad = [
            good[1..].to_vec(),
            good[..good.len() - 1].to_vec(),
            [&good[..], &[0]].concat(),
            flip(4, 0),
            flip(4, 5),
            flip(5, 2),
            flip(10, 0),
            flip(10, 3),
            flip(13, 0xff),
        ];
        for bytes in bad {
            assert_eq!(unpacked(&bytes), None, "{bytes:?}");
        }
    }
}
