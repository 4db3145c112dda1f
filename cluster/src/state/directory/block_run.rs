//! What adjacent blocks share, and its encoding in snapshots.
//!
//! A run is encoded little-endian: namespace (u32), payload length (u32), number of replicas (u16), number of blocks
//! (u16), each replica (node number u16, tiers u8), and the hash of each block (u64).

use std::sync::Arc;

use hearth_proto::NamespaceId;

use super::ALL_TIERS;
use crate::state::record::RecordError;

/// Nodes that a directory group can number. Removed nodes count until they are purged.
pub(in crate::state) const REPLICA_NODES_MAX: u16 = 16_384;
/// Replicas that need no allocation of their own.
const INLINE_REPLICAS_MAX: usize = 4;
/// Size of an encoded run without its replicas and hashes.
const HEAD_BYTES: usize = 12;

/// Everything about a block except its hash. A run without replicas marks free slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BlockRun {
    pub(super) namespace: NamespaceId,
    /// Length of the payload, as the first node with the block reported it.
    pub(super) payload_len: u32,
    replicas: ReplicaList,
}

const _: () = assert!(size_of::<BlockRun>() == 24);

/// Replicas, ordered by node number. Equal lists have equal representations.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ReplicaList {
    /// The number of replicas, and the replicas followed by zeros.
    Inline(u8, [ReplicaBits; INLINE_REPLICAS_MAX]),
    /// A pointer to a slice would make every run larger.
    Shared(Arc<Vec<ReplicaBits>>),
}

/// The number of a node in the group, and the tiers on which it has a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReplicaBits([u8; 3]);

impl BlockRun {
    pub(super) const FREE: Self = Self::empty(NamespaceId(0), 0);

    /// A run that has no replicas yet.
    pub(super) const fn empty(namespace: NamespaceId, payload_len: u32) -> Self {
        let replicas = ReplicaList::Inline(0, [ReplicaBits([0; 3]); INLINE_REPLICAS_MAX]);
        Self { namespace, payload_len, replicas }
    }

    #[inline]
    pub(super) fn is_free(&self) -> bool {
        matches!(self.replicas, ReplicaList::Inline(0, _))
    }

    /// The replicas, ordered by node number.
    #[inline]
    pub(super) fn replicas(&self) -> &[ReplicaBits] {
        match &self.replicas {
            ReplicaList::Inline(count, replicas) => &replicas[..usize::from(*count)],
            ReplicaList::Shared(replicas) => replicas,
        }
    }

    /// The tiers on which a node has the blocks.
    #[inline]
    pub(super) fn tiers_of(&self, node_number: u16) -> u8 {
        self.position(node_number).map_or(0, |at| self.replicas()[at].tiers())
    }

    /// A copy in which a node has these tiers. It is [`Self::FREE`] if no replica is left.
    pub(super) fn with_tiers(&self, node_number: u16, tiers: u8) -> Self {
        let (before, after) = self.position(node_number).map_or_else(|at| (at, at), |at| (at, at + 1));
        let (replicas, changed) = (self.replicas(), [ReplicaBits::new(node_number, tiers)]);
        self.with_replicas([&replicas[..before], &changed[..usize::from(tiers != 0)], &replicas[after..]])
    }

    fn with_replicas(&self, parts: [&[ReplicaBits]; 3]) -> Self {
        let replicas = match parts.iter().map(|part| part.len()).sum() {
            0 => return Self::FREE,
            count @ ..=INLINE_REPLICAS_MAX => {
                let mut inline = [ReplicaBits([0; 3]); INLINE_REPLICAS_MAX];
                parts.into_iter().flatten().enumerate().for_each(|(at, bits)| inline[at] = *bits);
                ReplicaList::Inline(count as u8, inline)
            }
            _ => ReplicaList::Shared(Arc::new(parts.concat())),
        };
        Self { replicas, ..*self }
    }

    #[inline]
    fn position(&self, node_number: u16) -> Result<usize, usize> {
        self.replicas().binary_search_by_key(&node_number, |bits| bits.node_number())
    }

    /// Bytes that the replicas take outside the run, with the allocator's headers.
    pub(super) fn heap_bytes(&self) -> usize {
        match &self.replicas {
            ReplicaList::Inline(..) => 0,
            ReplicaList::Shared(replicas) => 64 + size_of_val(replicas.as_slice()),
        }
    }

    /// Appends the run with the hashes of its blocks.
    pub(super) fn encode(&self, hashes: &[u64], out: &mut Vec<u8>) {
        out.extend_from_slice(&self.namespace.0.to_le_bytes());
        out.extend_from_slice(&self.payload_len.to_le_bytes());
        out.extend_from_slice(&(self.replicas().len() as u16).to_le_bytes());
        out.extend_from_slice(&(hashes.len() as u16).to_le_bytes());
        out.extend(self.replicas().iter().flat_map(|bits| bits.0));
        out.extend(hashes.iter().flat_map(|hash| hash.to_le_bytes()));
    }

    /// Decodes the first run of `bytes` with its hashes, and advances `bytes` past it.
    pub(super) fn decode<'a>(bytes: &mut &'a [u8]) -> Result<(Self, &'a [[u8; 8]]), RecordError> {
        let mut take = |len: usize| bytes.split_off(..len).ok_or(RecordError("a truncated run of blocks"));
        let head = take(HEAD_BYTES)?;
        let number = |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
        let count = |at: usize| usize::from(u16::from_le_bytes([head[at], head[at + 1]]));
        let replicas: Vec<_> = take(count(8) * 3)?.as_chunks().0.iter().copied().map(ReplicaBits).collect();
        let hashes = take(count(10) * 8)?.as_chunks().0;
        let is_valid = replicas.iter().all(|bits| (1..=ALL_TIERS).contains(&bits.tiers()))
            && replicas.is_sorted_by(|low, high| low.node_number() < high.node_number());
        if !is_valid || replicas.is_empty() || hashes.is_empty() {
            return Err(RecordError("a run without blocks or with invalid replicas"));
        }
        Ok((Self::empty(NamespaceId(number(0)), number(4)).with_replicas([&replicas, &[], &[]]), hashes))
    }
}

impl ReplicaBits {
    #[inline]
    pub(super) fn new(node_number: u16, tiers: u8) -> Self {
        let [low, high] = node_number.to_le_bytes();
        Self([low, high, tiers])
    }

    #[inline]
    pub(super) fn node_number(self) -> u16 {
        u16::from_le_bytes([self.0[0], self.0[1]])
    }

    /// The bits of [`super::Replica::tiers`].
    #[inline]
    pub(super) fn tiers(self) -> u8 {
        self.0[2]
    }
}
