//! Block runs: the fields that adjacent blocks share, and their snapshot encoding.
//!
//! A run is encoded little-endian: namespace (u32), payload length (u32), replica count (u16), block count (u16), each
//! replica (node number u16, tiers u8), and each block's hash (u64).

use std::sync::Arc;

use hearth_proto::NamespaceId;

use super::ALL_TIERS;
use crate::state::record::RecordError;

/// Nodes that a directory group can number. Removed nodes count until they are purged.
pub(in crate::state) const REPLICA_NODES_MAX: u16 = 16_384;
/// Replicas that need no allocation of their own.
const INLINE_REPLICAS_MAX: usize = 4;
/// Size of an encoded replica.
const REPLICA_BYTES: usize = 3;
/// Estimated size of a shared list without its replicas: the `Arc`, the `Vec`, and the allocator's headers.
const SHARED_LIST_OVERHEAD_BYTES: usize = 64;
const TRUNCATED: RecordError = RecordError("a truncated run of blocks");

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
    /// More replicas than fit inline. An `Arc<[_]>` would make every run larger, because it includes the length.
    Shared(Arc<Vec<ReplicaBits>>),
}

/// The number of a node in the group, and the tiers on which it has a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReplicaBits([u8; REPLICA_BYTES]);

impl BlockRun {
    /// The run of free slots.
    pub(super) const FREE: Self = Self::empty(NamespaceId(0), 0);

    /// A run that has no replicas yet.
    pub(super) const fn empty(namespace: NamespaceId, payload_len: u32) -> Self {
        let replicas = ReplicaList::Inline(0, [ReplicaBits::ZERO; INLINE_REPLICAS_MAX]);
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

    /// The tiers on which a node has the blocks of this run, one bit for each tier; zero if the node has no replica.
    #[inline]
    pub(super) fn tiers_of(&self, node_number: u16) -> u8 {
        match self.position(node_number) {
            Ok(position) => self.replicas()[position].tiers(),
            Err(_) => 0,
        }
    }

    /// Returns a copy of the run in which a node has exactly these tiers. Zero removes the node's replica. The result is
    /// [`Self::FREE`] if no replica is left.
    pub(super) fn with_tiers(&self, node_number: u16, tiers: u8) -> Self {
        // The replicas of the other nodes, with lower and with higher numbers.
        let replicas = self.replicas();
        let (lower, higher) = match self.position(node_number) {
            Ok(position) => (&replicas[..position], &replicas[position + 1..]),
            Err(position) => replicas.split_at(position),
        };
        if tiers == 0 {
            return self.with_replicas(&[lower, higher]);
        }
        self.with_replicas(&[lower, &[ReplicaBits::new(node_number, tiers)], higher])
    }

    /// A copy whose replicas are the concatenation of `parts`. It is [`Self::FREE`] if they are all empty.
    fn with_replicas(&self, parts: &[&[ReplicaBits]]) -> Self {
        let count: usize = parts.iter().map(|part| part.len()).sum();
        if count == 0 {
            return Self::FREE;
        }
        if count > INLINE_REPLICAS_MAX {
            return Self { replicas: ReplicaList::Shared(Arc::new(parts.concat())), ..*self };
        }

        let mut inline = [ReplicaBits::ZERO; INLINE_REPLICAS_MAX];
        for (position, bits) in parts.iter().copied().flatten().enumerate() {
            inline[position] = *bits;
        }
        Self { replicas: ReplicaList::Inline(count as u8, inline), ..*self }
    }

    /// The position of a node's replica, or as the error the position at which it would be inserted.
    #[inline]
    fn position(&self, node_number: u16) -> Result<usize, usize> {
        self.replicas().binary_search_by_key(&node_number, |bits| bits.node_number())
    }

    /// Bytes that the replicas take outside the run, with the allocator's headers.
    pub(super) fn heap_bytes(&self) -> usize {
        match &self.replicas {
            ReplicaList::Inline(..) => 0,
            ReplicaList::Shared(replicas) => SHARED_LIST_OVERHEAD_BYTES + size_of_val(replicas.as_slice()),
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

    /// Decodes the first run in a snapshot record, and advances `bytes` past it. Returns the run and the little-endian hashes
    /// of its blocks. Refuses a run that is truncated, is empty, or has invalid replicas.
    pub(super) fn decode<'a>(bytes: &mut &'a [u8]) -> Result<(Self, &'a [[u8; 8]]), RecordError> {
        let namespace = NamespaceId(u32::from_le_bytes(take_field(bytes)?));
        let payload_len = u32::from_le_bytes(take_field(bytes)?);
        let replica_count = u16::from_le_bytes(take_field(bytes)?);
        let block_count = u16::from_le_bytes(take_field(bytes)?);
        let encoded_replicas = take_list(bytes, replica_count)?;
        let hashes = take_list(bytes, block_count)?;

        let replicas: Vec<ReplicaBits> = encoded_replicas.iter().copied().map(ReplicaBits).collect();
        let has_valid_tiers = replicas.iter().all(|bits| (1..=ALL_TIERS).contains(&bits.tiers()));
        let is_sorted = replicas.is_sorted_by(|low, high| low.node_number() < high.node_number());
        if replicas.is_empty() || hashes.is_empty() || !has_valid_tiers || !is_sorted {
            return Err(RecordError("a run without blocks or with invalid replicas"));
        }
        let run = Self::empty(namespace, payload_len).with_replicas(&[&replicas]);
        Ok((run, hashes))
    }
}

impl ReplicaBits {
    /// Fills the unused places of an inline list.
    const ZERO: Self = Self([0; REPLICA_BYTES]);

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

/// Reads a field of `N` bytes, and advances `bytes` past it.
fn take_field<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N], RecordError> {
    let (field, rest) = bytes.split_first_chunk().ok_or(TRUNCATED)?;
    *bytes = rest;
    Ok(*field)
}

/// Reads `count` items of `N` bytes each, and advances `bytes` past them.
fn take_list<'a, const N: usize>(bytes: &mut &'a [u8], count: u16) -> Result<&'a [[u8; N]], RecordError> {
    let list = bytes.split_off(..usize::from(count) * N).ok_or(TRUNCATED)?;
    let (items, _) = list.as_chunks();
    Ok(items)
}
