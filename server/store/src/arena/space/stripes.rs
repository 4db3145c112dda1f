//! Round-robin placement of new records across a tier's stripes.

/// Sectors that go to one stripe before the next one takes over (4 MiB): few enough that a burst of puts, and
/// the reads that one connection has in flight, keep all slabs busy. Longer records change the stripe each time.
const STRIPE_SECTORS: u64 = 1_024;
/// Maximum part of an extent, as a divisor, that goes to one stripe in a row.
const STRIPE_EXTENT_DIVISOR: u64 = 4;

/// The stripe for the next records.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StripeCursor {
    stripe: u16,
    /// Sectors that `stripe` still receives before the next stripe takes over.
    sectors_left: u64,
}

impl StripeCursor {
    /// The stripes from 0 to `count` in the order in which the next record tries them.
    pub(super) fn order(self, count: u16) -> impl Iterator<Item = u16> {
        let first = if self.sectors_left > 0 { self.stripe } else { (self.stripe + 1) % count };
        (first..count).chain(0..first)
    }

    /// Records that `sectors` were allocated on `stripe`. The stripe becomes the current stripe if it was not already, and
    /// receives further records until it has had its share of sectors.
    pub(super) fn advance(&mut self, stripe: u16, sectors: u32, extent_sectors: u64) {
        let is_new_turn = self.sectors_left == 0 || self.stripe != stripe;
        if is_new_turn {
            self.stripe = stripe;
            self.sectors_left = STRIPE_SECTORS.min(extent_sectors / STRIPE_EXTENT_DIVISOR);
        }
        self.sectors_left = self.sectors_left.saturating_sub(sectors.into());
    }
}
