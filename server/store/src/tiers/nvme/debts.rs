//! Write debts: the bytes that each namespace has written and that the write budget has not covered yet.
//!
//! A repayment is divided equally among the namespaces with a debt. It advances one counter instead of changing each debt, so
//! its cost does not grow with the namespace count.
//!
//! *Source*: virtual time in Parekh and Gallager, *A Generalized Processor Sharing Approach to Flow Control*, 1993.

use std::collections::BTreeSet;

use hearth_proto::NamespaceId;
use rustc_hash::FxHashMap;

/// The debts of all namespaces.
#[derive(Default)]
pub(super) struct WriteDebts {
    /// The bytes that would have been repaid to a namespace that always had a debt.
    repaid_bytes: u64,
    /// For each namespace with a debt, the `repaid_bytes` value at which that debt is paid off.
    ends: FxHashMap<NamespaceId, u64>,
    /// The entries in `ends`, earliest first.
    by_end: BTreeSet<(u64, NamespaceId)>,
    total_bytes: u64,
    /// The rest of the last repayment, which was less than a byte for each namespace.
    undivided_bytes: u64,
}

impl WriteDebts {
    pub(super) fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    /// Number of namespaces with a debt.
    pub(super) fn debtor_count(&self) -> u64 {
        self.ends.len() as u64
    }

    pub(super) fn bytes_of(&self, namespace: NamespaceId) -> u64 {
        self.end_of(namespace) - self.repaid_bytes
    }

    /// Returns a number that orders namespaces by their debts, and that repayments do not change while a debt lasts.
    pub(super) fn end_of(&self, namespace: NamespaceId) -> u64 {
        self.ends.get(&namespace).copied().unwrap_or(self.repaid_bytes)
    }

    pub(super) fn add(&mut self, namespace: NamespaceId, bytes: u64) {
        let end = self.end_of(namespace);
        self.by_end.remove(&(end, namespace));
        self.by_end.insert((end + bytes, namespace));
        self.ends.insert(namespace, end + bytes);
        self.total_bytes += bytes;
    }

    /// Divides `bytes` equally among the debts. Bytes that exceed all debts are lost.
    pub(super) fn repay(&mut self, bytes: u64) {
        let mut left_bytes = bytes.saturating_add(self.undivided_bytes);
        self.undivided_bytes = 0;
        while let Some(&(end, namespace)) = self.by_end.first() {
            let count = self.debtor_count();
            let step_bytes = (left_bytes / count).min(end - self.repaid_bytes);
            self.repaid_bytes += step_bytes;
            self.total_bytes -= step_bytes * count;
            left_bytes -= step_bytes * count;
            if self.repaid_bytes < end {
                self.undivided_bytes = left_bytes;
                return;
            }
            self.by_end.pop_first();
            self.ends.remove(&namespace);
        }
    }
}
