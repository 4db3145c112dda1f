//! Encoding of the deltas in a block report.
//!
//! A report consists of runs: fingerprints of blocks whose deltas share all other fields. `command.proto` specifies the
//! bytes.

use bytes::Bytes;
use hearth_proto::{BlockDelta, Fingerprint, NamespaceId, Tier};

/// Size of the header of a run.
const RUN_BYTES: usize = 14;

/// A change of a node's replicas, as the directory applies it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FingerprintDelta {
    pub(crate) fingerprint: Fingerprint,
    pub(crate) tier: Tier,
    pub(crate) added: bool,
    /// Length of the block's payload in bytes.
    pub(crate) payload_len: u32,
}

/// Packs deltas for the field `runs` of a block report, in the order given.
pub fn pack_runs(deltas: impl ExactSizeIterator<Item = BlockDelta>) -> Bytes {
    // The capacity assumes few runs, which is usual. Even if each run has only one delta, the buffer grows only once.
    let mut out: Vec<u8> = Vec::with_capacity(deltas.len() * Fingerprint::BYTES + 8 * RUN_BYTES);
    let mut run: Option<(RunHeader, usize)> = None;
    for delta in deltas {
        let header = RunHeader::of(&delta);
        match &run {
            Some((current, _)) if *current == header => {}
            _ => {
                finish_run(&mut out, run);
                run = Some((header, out.len()));
                out.extend_from_slice(&header.encode());
            }
        }
        out.extend_from_slice(&Fingerprint::of(&delta.id).to_bytes());
    }
    finish_run(&mut out, run);
    out.into()
}

/// Writes the number of blocks into the header of the run that ends here.
fn finish_run(out: &mut [u8], run: Option<(RunHeader, usize)>) {
    if let Some((_, from)) = run {
        let count = (out.len() - from - RUN_BYTES) / Fingerprint::BYTES;
        out[from + 10..from + RUN_BYTES].copy_from_slice(&(count as u32).to_le_bytes());
    }
}

/// Returns the deltas of a report in their order, without copying the report. Returns `None` if they are malformed.
pub(crate) fn unpack_runs(runs: &[u8]) -> Option<impl Iterator<Item = FingerprintDelta>> {
    if Runs(runs).any(|run| run.is_none()) {
        return None;
    }
    Some(Runs(runs).flatten().flat_map(|(header, fingerprints)| {
        fingerprints
            .iter()
            .map(move |fingerprint| header.delta(Fingerprint::from_bytes(header.namespace, fingerprint)))
    }))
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
    fn encode(self) -> [u8; RUN_BYTES] {
        let mut head = [0; RUN_BYTES];
        head[..4].copy_from_slice(&self.namespace.0.to_le_bytes());
        head[4] = self.tier as u8;
        head[5] = u8::from(self.added);
        head[6..10].copy_from_slice(&self.payload_len.to_le_bytes());
        head
    }

    /// Decodes a header from the namespace and from tier, direction and payload length.
    fn decode(namespace: [u8; 4], [tier, added, length @ ..]: [u8; 6]) -> Option<Self> {
        let added = match added {
            0 => false,
            1 => true,
            _ => return None,
        };
        Some(Self {
            namespace: NamespaceId(u32::from_le_bytes(namespace)),
            tier: Tier::from_wire(tier)?,
            added,
            payload_len: u32::from_le_bytes(length),
        })
    }

    fn delta(self, fingerprint: Fingerprint) -> FingerprintDelta {
        FingerprintDelta { fingerprint, tier: self.tier, added: self.added, payload_len: self.payload_len }
    }
}

/// The header of a run, and its fingerprints.
type Run<'a> = (RunHeader, &'a [[u8; Fingerprint::BYTES]]);

/// Iterator over packed runs. Its last item is `None` if the bytes are malformed.
struct Runs<'a>(&'a [u8]);

impl<'a> Runs<'a> {
    fn split(bytes: &'a [u8]) -> Option<(Run<'a>, &'a [u8])> {
        let (namespace, rest) = bytes.split_first_chunk::<4>()?;
        let (tail, rest) = rest.split_first_chunk::<6>()?;
        let (count, rest) = rest.split_first_chunk::<4>()?;
        let count = u32::from_le_bytes(*count) as usize;
        let (fingerprints, rest) = rest.split_at_checked(count.checked_mul(Fingerprint::BYTES)?)?;
        // `pack_runs` never writes an empty run.
        let header = RunHeader::decode(*namespace, *tail).filter(|_| count > 0)?;
        Some(((header, fingerprints.as_chunks().0), rest))
    }
}

impl<'a> Iterator for Runs<'a> {
    type Item = Option<Run<'a>>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let split = Self::split(self.0);
        self.0 = split.map_or(&[], |(_, rest)| rest);
        Some(split.map(|(run, _)| run))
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
        assert_eq!(good.len(), RUN_BYTES + 2 * Fingerprint::BYTES);
        assert_eq!(good[..RUN_BYTES], [7, 0, 0, 0, 3, 1, 9, 0, 0, 0, 2, 0, 0, 0]);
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
