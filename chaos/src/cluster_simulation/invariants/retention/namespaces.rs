//! A model of pins and pin quotas after each entry of the control group, derived from the outcomes.
//!
//! Pins, quotas and reads are checked against it; it is not an invariant itself.

use std::collections::BTreeMap;

use bytes::Bytes;
use hearth_proto::limits::PIN_QUOTA_BYTES_DEFAULT;
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{GroupId, v1};

use crate::invariants::applied_log::{AppliedEntry, AppliedLog};

/// Bytes of a block's key.
const KEY_BYTES: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::invariants) struct PinState {
    pub(in crate::invariants) blocks: usize,
    pub(in crate::invariants) size_bytes: u64,
    pub(in crate::invariants) expires_at_ms: u64,
}

/// Namespaces and pins after an entry.
#[derive(Clone, Debug, Default)]
pub(in crate::invariants) struct NamespaceState {
    pub(in crate::invariants) time_ms: u64,
    pub(in crate::invariants) pins: BTreeMap<(u32, Bytes), PinState>,
    /// Name and quota in bytes of each namespace that was created or changed.
    namespaces: BTreeMap<u32, (String, u64)>,
    last_id: u32,
}

/// The state after each entry, by index.
#[derive(Default)]
pub(in crate::invariants) struct NamespaceHistory(Vec<NamespaceState>);

impl NamespaceHistory {
    pub(in crate::invariants) fn extend_from(&mut self, applied_log: &AppliedLog) {
        let from = self.0.len() as u64;
        for (_, entry) in applied_log.entries_from(GroupId::CONTROL, from) {
            let mut next = self.0.last().cloned().unwrap_or_default();
            next.apply(entry);
            self.0.push(next);
        }
    }

    /// The number of entries that the model has applied.
    pub(in crate::invariants) fn len(&self) -> u64 {
        self.0.len() as u64
    }

    /// Returns the state after an entry.
    pub(in crate::invariants) fn state_after(&self, index: u64) -> Option<&NamespaceState> {
        self.0.get(usize::try_from(index).ok()?)
    }

    /// Returns the state before an entry, without the pins that expire at its timestamp.
    pub(in crate::invariants) fn state_before(&self, index: u64, entry: &AppliedEntry) -> NamespaceState {
        let mut before =
            index.checked_sub(1).and_then(|index| self.state_after(index)).cloned().unwrap_or_default();
        before.advance(entry);
        before
    }

    /// Returns the states after an entry and all later ones.
    pub(in crate::invariants) fn states_from(&self, index: u64) -> &[NamespaceState] {
        self.0.get(usize::try_from(index).unwrap_or(usize::MAX)..).unwrap_or_default()
    }
}

impl NamespaceState {
    fn advance(&mut self, entry: &AppliedEntry) {
        self.time_ms = entry.time_ms();
        if entry.advances_time() {
            self.pins.retain(|_, pin| pin.expires_at_ms > entry.time_ms());
        }
    }

    fn apply(&mut self, entry: &AppliedEntry) {
        self.advance(entry);
        match (entry.body(), entry.outcome()) {
            (Some(Body::PinBlocks(pin)), Some(Kind::Pinned(pinned))) => {
                let id = (pin.namespace_id, pin.pin_id.clone());
                let renewed = self.pins.get(&id).filter(|_| pin.keys.is_empty());
                let (blocks, size_bytes) = renewed.map_or_else(
                    || (count_distinct(&pin.keys), pin.size_bytes),
                    |pin| (pin.blocks, pin.size_bytes),
                );
                self.pins.insert(id, PinState { blocks, size_bytes, expires_at_ms: pinned.expires_at_ms });
            }
            (Some(Body::UnpinBlocks(unpin)), Some(Kind::Done(_))) => {
                self.pins.remove(&(unpin.namespace_id, unpin.pin_id.clone()));
            }
            (Some(Body::PutNamespace(put)), Some(Kind::Done(v1::Done { changed: true }))) => {
                let spec = put.spec.clone().unwrap_or_default();
                let named = self.namespaces.iter().find(|(_, (name, _))| *name == spec.name);
                let id = match named.map(|(id, _)| *id) {
                    Some(id) => id,
                    None if spec.name == "default" => 0,
                    None => self.last_id + 1,
                };
                self.last_id = self.last_id.max(id);
                self.namespaces.insert(id, (spec.name, spec.pin_quota_bytes));
            }
            (Some(Body::DeleteNamespace(delete)), Some(Kind::Done(_))) => {
                self.namespaces.remove(&delete.namespace_id);
            }
            _ => {}
        }
    }

    /// Returns the pins of a namespace in the form of an RPC response.
    pub(in crate::invariants) fn list_pins(&self, namespace: u32) -> Vec<v1::Pin> {
        let of = self.pins.iter().filter(|((of, _), _)| *of == namespace);
        of.map(|((_, id), pin)| v1::Pin {
            pin_id: id.clone(),
            blocks: pin.blocks as u32,
            size_bytes: pin.size_bytes,
            expires_at_ms: pin.expires_at_ms,
        })
        .collect()
    }

    /// Returns the sum of the pins of a namespace.
    pub(in crate::invariants) fn pinned_bytes(&self, namespace: u32) -> u64 {
        let of = self.pins.iter().filter(|((of, _), _)| *of == namespace);
        of.map(|(_, pin)| pin.size_bytes).sum()
    }

    /// Returns the quota of a namespace in bytes, or `None` if the namespace does not exist.
    pub(in crate::invariants) fn quota(&self, namespace: u32) -> Option<u64> {
        let changed = self.namespaces.get(&namespace).map(|(_, quota)| *quota);
        changed.or_else(|| (namespace == 0).then_some(PIN_QUOTA_BYTES_DEFAULT))
    }

    /// Returns the id of every namespace.
    pub(in crate::invariants) fn namespaces(&self) -> impl Iterator<Item = u32> {
        (!self.namespaces.contains_key(&0)).then_some(0).into_iter().chain(self.namespaces.keys().copied())
    }
}

/// Returns the number of distinct keys of a pin.
fn count_distinct(keys: &[u8]) -> usize {
    let (keys, _) = keys.as_chunks::<KEY_BYTES>();
    keys.iter().collect::<std::collections::BTreeSet<_>>().len()
}
