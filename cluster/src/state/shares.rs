//! Per-namespace shares in shared tables, so that no namespace can fill a table alone (INV-TENANT).
//!
//! A namespace may have as many entries as the table has free ones. A single namespace therefore gets half of a table,
//! two get a third each, and there is always space for another namespace.
//!
//! *Source*: Choudhury, Hahne, *Dynamic Queue Length Thresholds for Shared-Memory Packet Switches*, IEEE/ACM Transactions
//! on Networking, 1998.

use hearth_proto::NamespaceId;
use rustc_hash::FxHashMap;

/// Entry count per namespace in a table.
#[derive(Debug, Default)]
pub(crate) struct NamespaceCounts {
    counts: FxHashMap<NamespaceId, usize>,
    total: usize,
}

impl NamespaceCounts {
    pub(crate) fn add(&mut self, namespace: NamespaceId, count: usize) {
        *self.counts.entry(namespace).or_default() += count;
        self.total += count;
    }

    pub(crate) fn subtract(&mut self, namespace: NamespaceId, count: usize) {
        let Some(namespace_count) = self.counts.get_mut(&namespace) else { return };
        *namespace_count -= count;
        self.total -= count;
        if *namespace_count == 0 {
            self.counts.remove(&namespace);
        }
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.counts.is_empty() && self.total == 0
    }

    /// Whether a namespace may add `count` entries to a table with a capacity of `entries_max` entries. The namespace's
    /// entries, including the new ones, must not exceed the table's free entries. That always leaves space for other
    /// namespaces.
    pub(crate) fn may_add(&self, namespace: NamespaceId, count: usize, entries_max: usize) -> bool {
        let namespace_entries = self.counts.get(&namespace).copied().unwrap_or(0);
        let free_entries = entries_max.saturating_sub(self.total);
        namespace_entries + count <= free_entries
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_namespace_can_fill_a_table() {
        let (mut counts, max) = (NamespaceCounts::default(), 120);
        let mut fill = |namespace| {
            let mut added = 0;
            while counts.may_add(namespace, 1, max) {
                counts.add(namespace, 1);
                added += 1;
            }
            added
        };
        let [greedy, other, third] = [1, 2, 3].map(NamespaceId);
        assert_eq!([fill(greedy), fill(other), fill(third)], [60, 30, 15]);
        counts.subtract(greedy, 60);
        assert!(!counts.may_add(greedy, 76, max) && counts.may_add(greedy, 75, max));
        assert!(counts.may_add(other, 45, max));
    }
}
