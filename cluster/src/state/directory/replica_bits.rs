//! One node's replicas of a block, in 16 bits.

/// Nodes that a directory group can number. The last number with all tiers is reserved: it marks a block whose replicas
/// are stored elsewhere.
pub(in crate::state) const REPLICA_NODES_MAX: u16 = (1 << (16 - TIER_BITS)) - 1;
const TIER_BITS: u32 = 4;

/// The number of a node in the group, and the tiers on which it has a block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReplicaBits(u16);

impl ReplicaBits {
    /// No replica.
    pub(super) const NONE: Self = Self(0);
    /// Marks a block with more replicas than fit into its slot.
    pub(super) const SPILLED: Self = Self(u16::MAX);

    /// `tiers` has the bits of [`super::Replica`], and must not be zero.
    #[inline]
    pub(super) fn new(node_number: u16, tiers: u8) -> Self {
        debug_assert!(node_number < REPLICA_NODES_MAX && tiers != 0 && tiers < 1 << TIER_BITS);
        Self(node_number << TIER_BITS | u16::from(tiers))
    }

    #[inline]
    pub(super) fn node_number(self) -> u16 {
        self.0 >> TIER_BITS
    }

    #[inline]
    pub(super) fn tiers(self) -> u8 {
        (self.0 & ((1 << TIER_BITS) - 1)) as u8
    }

    /// Wraps 16 bits that are stored in the place of a replica, such as half of an index into the spilled replicas.
    pub(super) fn raw(bits: u16) -> Self {
        Self(bits)
    }

    pub(super) fn to_raw(self) -> u16 {
        self.0
    }

    pub(super) fn to_bytes(self) -> [u8; 2] {
        self.0.to_le_bytes()
    }

    /// Returns `None` if the bytes are not a valid replica.
    pub(super) fn from_bytes(bytes: [u8; 2]) -> Option<Self> {
        Some(Self(u16::from_le_bytes(bytes)))
            .filter(|bits| bits.tiers() != 0 && bits.node_number() < REPLICA_NODES_MAX)
    }
}
