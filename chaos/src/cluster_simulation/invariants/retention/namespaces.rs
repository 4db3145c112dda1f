//! A model of pins and pin quotas after each control group entry, derived from the outcomes.
//!
//! Pins, quotas and reads are checked against it; it is not an invariant itself.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use hearth_proto::limits::PIN_QUOTA_BYTES_DEFAULT;
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{GroupId, NamespaceId, v1};

use crate::invariants::applied_log::{AppliedEntry, AppliedLog};

/// Bytes of a block's key.
const KEY_BYTES: usize = 32;
/// The id of the namespace that exists without being created.
const DEFAULT_NAMESPACE: u32 = NamespaceId::DEFAULT.0;

/// A pin as it follows from the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::invariants) struct PinState {
    pub(in crate::invariants) blocks: usize,
    pub(in crate::invariants) size_bytes: u64,
    pub(in crate::invariants) expires_at_ms: u64,
}

/// A namespace as its last change has left it.
#[derive(Clone, Debug)]
struct NamespaceSettings {
    name: String,
    pin_quota_bytes: u64,
}

/// Namespaces and pins after an entry.
#[derive(Clone, Debug, Default)]
pub(in crate::invariants) struct NamespaceState {
    pub(in crate::invariants) time_ms: u64,
    /// The pins by namespace and pin id.
    pins: BTreeMap<(u32, Bytes), PinState>,
    /// The namespaces that were created or changed, by id.
    namespaces: BTreeMap<u32, NamespaceSettings>,
    /// The highest id that a namespace has ever had.
    last_id: u32,
}

/// The state after each entry, by index.
#[derive(Default)]
pub(in crate::invariants) struct NamespaceHistory {
    states: Vec<NamespaceState>,
}

impl NamespaceHistory {
    /// Applies the entries of the control group that the model has not applied yet.
    pub(in crate::invariants) fn extend_from(&mut self, applied_log: &AppliedLog) {
        for (_, entry) in applied_log.entries_from(GroupId::CONTROL, self.len()) {
            let mut state = self.states.last().cloned().unwrap_or_default();
            state.apply(entry);
            self.states.push(state);
        }
    }

    /// The number of entries that the model has applied.
    pub(in crate::invariants) fn len(&self) -> u64 {
        self.states.len() as u64
    }

    /// Returns the state after an entry.
    pub(in crate::invariants) fn state_after(&self, index: u64) -> Option<&NamespaceState> {
        self.states.get(index as usize)
    }

    /// Returns the pins and namespaces to which `entry`, at `index`, is applied: the state after the previous entry,
    /// without the pins that have expired by the time of `entry`.
    pub(in crate::invariants) fn state_before(&self, index: u64, entry: &AppliedEntry) -> NamespaceState {
        let previous = if index == 0 { None } else { self.state_after(index - 1) };
        let mut state = previous.cloned().unwrap_or_default();
        state.advance_time(entry);
        state
    }

    /// Returns the state after the entry `index`, followed by the states after all later entries.
    pub(in crate::invariants) fn states_from(&self, index: u64) -> &[NamespaceState] {
        self.states.get(index as usize..).unwrap_or_default()
    }
}

impl NamespaceState {
    /// Sets the time to that of `entry`, and removes the pins that have expired by then.
    fn advance_time(&mut self, entry: &AppliedEntry) {
        self.time_ms = entry.time_ms();
        if entry.advances_time() {
            self.pins.retain(|_, pin| pin.expires_at_ms > entry.time_ms());
        }
    }

    /// Applies the change that the outcome of an entry confirms.
    fn apply(&mut self, entry: &AppliedEntry) {
        self.advance_time(entry);
        match (entry.body(), entry.outcome()) {
            (Some(Body::PinBlocks(request)), Some(Kind::Pinned(pinned))) => {
                self.put_pin(request, pinned.expires_at_ms);
            }
            (Some(Body::UnpinBlocks(unpin)), Some(Kind::Done(_))) => {
                self.pins.remove(&(unpin.namespace_id, unpin.pin_id.clone()));
            }
            (Some(Body::PutNamespace(put)), Some(Kind::Done(v1::Done { changed: true }))) => {
                self.put_namespace(put.spec.clone().unwrap_or_default());
            }
            (Some(Body::DeleteNamespace(delete)), Some(Kind::Done(_))) => {
                self.namespaces.remove(&delete.namespace_id);
            }
            _ => {}
        }
    }

    /// Creates or replaces a pin. A request without keys renews the pin, which keeps its blocks.
    fn put_pin(&mut self, request: &v1::PinBlocks, expires_at_ms: u64) {
        let pin = match self.pin(request.namespace_id, &request.pin_id) {
            Some(renewed) if request.keys.is_empty() => PinState { expires_at_ms, ..*renewed },
            _ => PinState {
                blocks: count_distinct(&request.keys),
                size_bytes: request.size_bytes,
                expires_at_ms,
            },
        };
        self.pins.insert((request.namespace_id, request.pin_id.clone()), pin);
    }

    /// Changes the namespace with the name of `spec`, or creates it with the next id.
    fn put_namespace(&mut self, spec: v1::NamespaceSpec) {
        let existing = self.namespaces.iter().find(|(_, settings)| settings.name == spec.name);
        let id = match existing {
            Some((id, _)) => *id,
            None if spec.name == "default" => DEFAULT_NAMESPACE,
            None => self.last_id + 1,
        };
        self.last_id = self.last_id.max(id);
        self.namespaces
            .insert(id, NamespaceSettings { name: spec.name, pin_quota_bytes: spec.pin_quota_bytes });
    }

    pub(in crate::invariants) fn pin(&self, namespace: u32, pin_id: &Bytes) -> Option<&PinState> {
        self.pins.get(&(namespace, pin_id.clone()))
    }

    /// Returns a namespace's pins in the form of an RPC response.
    pub(in crate::invariants) fn list_pins(&self, namespace: u32) -> Vec<v1::Pin> {
        let mut listed = Vec::new();
        for ((pin_namespace, pin_id), pin) in &self.pins {
            if *pin_namespace == namespace {
                listed.push(v1::Pin {
                    pin_id: pin_id.clone(),
                    blocks: pin.blocks as u32,
                    size_bytes: pin.size_bytes,
                    expires_at_ms: pin.expires_at_ms,
                });
            }
        }
        listed
    }

    /// Returns the total size of a namespace's pins.
    pub(in crate::invariants) fn pinned_bytes(&self, namespace: u32) -> u64 {
        let pins = self.pins.iter().filter(|((pin_namespace, _), _)| *pin_namespace == namespace);
        pins.map(|(_, pin)| pin.size_bytes).sum()
    }

    /// Returns the quota of a namespace in bytes, or `None` if the namespace does not exist.
    pub(in crate::invariants) fn quota(&self, namespace: u32) -> Option<u64> {
        match self.namespaces.get(&namespace) {
            Some(settings) => Some(settings.pin_quota_bytes),
            None if namespace == DEFAULT_NAMESPACE => Some(PIN_QUOTA_BYTES_DEFAULT),
            None => None,
        }
    }

    /// Returns the id of every namespace.
    pub(in crate::invariants) fn namespaces(&self) -> BTreeSet<u32> {
        let mut ids: BTreeSet<u32> = self.namespaces.keys().copied().collect();
        ids.insert(DEFAULT_NAMESPACE);
        ids
    }
}

/// Returns the number of distinct block keys in `joined_keys`, in which a pin command concatenates them.
fn count_distinct(joined_keys: &[u8]) -> usize {
    let (keys, _) = joined_keys.as_chunks::<KEY_BYTES>();
    keys.iter().collect::<BTreeSet<_>>().len()
}
