//! A limit on work in progress, which all namespaces share according to [`SharedUse`].

use std::collections::BTreeMap;
use std::sync::Arc;

use hearth_proto::NamespaceId;
use hearth_proto::limits::SharedUse;
use parking_lot::Mutex;

/// A budget in bytes or calls. Clones share it.
#[derive(Clone)]
pub(crate) struct NamespaceBudget {
    limit: usize,
    used: Arc<Mutex<UsedAmounts>>,
}

#[derive(Default)]
struct UsedAmounts {
    /// Has only the namespaces with a permit.
    by_namespace: BTreeMap<NamespaceId, usize>,
    total: usize,
}

/// A part of a budget. Dropping it returns that part.
pub(crate) struct NamespacePermit {
    used: Arc<Mutex<UsedAmounts>>,
    namespace: NamespaceId,
    amount: usize,
}

impl NamespaceBudget {
    pub(crate) fn new(limit: usize) -> Self {
        Self { limit, used: Arc::default() }
    }

    /// Takes a part of the budget without waiting; `None` if the namespace may not have it now.
    pub(crate) fn try_acquire(&self, namespace: NamespaceId, amount: usize) -> Option<NamespacePermit> {
        let amount = amount.max(1);
        let mut used = self.used.lock();
        let own = used.by_namespace.get(&namespace).copied().unwrap_or(0);
        if !(SharedUse { own, total: used.total }).allows(amount, self.limit) {
            return None;
        }
        used.by_namespace.insert(namespace, own + amount);
        used.total += amount;
        Some(NamespacePermit { used: Arc::clone(&self.used), namespace, amount })
    }

    #[cfg(test)]
    pub(crate) fn is_unused(&self) -> bool {
        self.used.lock().by_namespace.is_empty()
    }
}

impl Drop for NamespacePermit {
    fn drop(&mut self) {
        let mut used = self.used.lock();
        used.total -= self.amount;
        let remaining = used.by_namespace[&self.namespace] - self.amount;
        if remaining == 0 {
            used.by_namespace.remove(&self.namespace);
        } else {
            used.by_namespace.insert(self.namespace, remaining);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_that_has_the_whole_budget_excludes_only_itself() {
        let budget = NamespaceBudget::new(160);
        let greedy = budget.try_acquire(NamespaceId(1), 160).expect("nothing is used");
        assert!(budget.try_acquire(NamespaceId(1), 1).is_none());
        let modest = budget.try_acquire(NamespaceId(2), 10).expect("there is a reserve");
        drop(greedy);
        assert!(budget.try_acquire(NamespaceId(1), 150).is_some());
        drop(modest);
        assert!(budget.is_unused());
    }
}
