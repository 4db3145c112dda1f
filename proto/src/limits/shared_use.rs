//! The rule by which namespaces share a router limit (INV-TENANT).
//!
//! One namespace alone may use the whole limit. Beyond the limit there is a reserve of the same size, from which each
//! low-usage namespace may take a part. A few greedy namespaces therefore cannot exclude the others.

/// Number of parts into which the reserve is divided.
const RESERVE_PARTS: usize = 16;

/// Usage of a resource that all namespaces share, in bytes or in entries.
#[derive(Clone, Copy, Debug)]
pub struct SharedUse {
    /// The use by one namespace.
    pub own: usize,
    /// The use by all namespaces.
    pub total: usize,
}

impl SharedUse {
    /// Returns whether the namespace may use `amount` more of a resource with this `limit`. The total never exceeds twice
    /// the limit (INV-BOUND).
    pub fn allows(self, amount: usize, limit: usize) -> bool {
        let total = self.total.saturating_add(amount);
        let is_modest = self.own.saturating_add(amount) <= limit.div_ceil(RESERVE_PARTS);
        total <= limit || (is_modest && total <= 2 * limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_namespace_gets_the_limit_and_later_ones_a_part_of_the_reserve() {
        let mut total = 0;
        let mut taken = Vec::new();
        for _namespace in 0..18 {
            let mut own = 0;
            while (SharedUse { own, total }).allows(1, 64) {
                own += 1;
                total += 1;
            }
            taken.push(own);
        }
        assert_eq!(taken, [vec![64], vec![4; 16], vec![0]].concat());
    }
}
