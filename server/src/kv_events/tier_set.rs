//! Set of storage tiers.

use hearth_proto::Tier;
use hearth_store::Tiers;

/// A set of the tiers of this node's store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TierSet(u8);

impl TierSet {
    pub(super) const NONE: Self = Self(0);
    pub(super) const ALL: Self = Self(3);

    pub(super) const fn of(tier: Tier) -> Self {
        match tier {
            Tier::Host => Self(1),
            Tier::Nvme => Self(2),
            // These tiers are not part of a node's store.
            Tier::Gpu | Tier::Remote => Self::NONE,
        }
    }

    pub(super) fn any(self) -> bool {
        self != Self::NONE
    }

    pub(super) const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub(super) const fn difference(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Returns the tiers that are in both sets.
    pub(super) const fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    pub(super) fn iter(self) -> impl Iterator<Item = Tier> {
        [Tier::Host, Tier::Nvme].into_iter().filter(move |tier| self.intersection(Self::of(*tier)).any())
    }
}

impl From<Tiers> for TierSet {
    fn from(tiers: Tiers) -> Self {
        Self(u8::from(tiers.host) | (u8::from(tiers.nvme) << 1))
    }
}
