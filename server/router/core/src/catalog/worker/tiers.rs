//! Tier sets, and the levels at which queries report them.

use hearth_proto::Tier;

/// Number of levels: GPU memory; GPU or host memory; any tier.
pub(in crate::catalog) const LEVELS: usize = 3;
/// The tiers of each level.
const LEVEL_TIERS: [Tiers; LEVELS] = [
    Tiers::NONE.with(Tier::Gpu),
    Tiers::NONE.with(Tier::Gpu).with(Tier::Host),
    Tiers::NONE.with(Tier::Gpu).with(Tier::Host).with(Tier::Nvme).with(Tier::Remote),
];

/// A set of tiers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::catalog) struct Tiers(u8);

impl Tiers {
    pub(in crate::catalog) const NONE: Self = Self(0);

    /// Creates a set from the result of [`bits`](Self::bits).
    pub(in crate::catalog) const fn from_bits(bits: u8) -> Self {
        Self(bits)
    }

    /// Returns the set with one bit for each tier. The lowest bit is always zero.
    pub(in crate::catalog) const fn bits(self) -> u8 {
        self.0
    }

    pub(in crate::catalog) const fn with(self, tier: Tier) -> Self {
        Self(self.0 | 1 << tier as u8)
    }

    pub(in crate::catalog) const fn without(self, tier: Tier) -> Self {
        Self(self.0 & !(1 << tier as u8))
    }

    pub(in crate::catalog) const fn has(self, tier: Tier) -> bool {
        self.0 & 1 << tier as u8 != 0
    }

    pub(in crate::catalog) const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns whether a tier of the set belongs to a level.
    pub(in crate::catalog) const fn has_level(self, level: usize) -> bool {
        self.0 & LEVEL_TIERS[level].0 != 0
    }
}

/// Returns the narrowest level that includes a tier. The levels are GPU memory (0), GPU or host memory (1), and any
/// tier (2).
pub(in crate::catalog) const fn level_of(tier: Tier) -> usize {
    match tier {
        Tier::Gpu => 0,
        Tier::Host => 1,
        Tier::Nvme | Tier::Remote => 2,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tier_belongs_to_its_level_and_all_wider_ones() {
        for tier in Tier::ALL {
            let tiers = Tiers::NONE.with(tier);
            for level in 0..LEVELS {
                assert_eq!(tiers.has_level(level), level >= level_of(tier), "{tier} {level}");
            }
            assert!(tiers.has(tier) && tiers.without(tier).is_empty());
        }
    }
}
