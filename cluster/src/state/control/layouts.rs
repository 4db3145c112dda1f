//! The layouts in which engines store blocks, by namespace.
//!
//! A layout outlives its engines, because its blocks do: operators look them up by the served name.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use hearth_proto::limits::LAYOUT_LIFETIME_MS;
use hearth_proto::{NamespaceId, v1};
use prost::Message;
use v1::RefusalReason;

use crate::state::outcome::{done, refused};
use crate::state::record::{LayoutRecordId, RecordError, RecordKey, encode_if_present};

/// Maximum record size. Most of a record is the engine settings, which take about 15 KiB for vLLM.
const LAYOUT_BYTES_MAX: usize = 96 << 10;
/// A smaller record counts as this size, so that the budgets also limit the number of records.
const LAYOUT_BYTES_MIN: usize = 4 << 10;
/// The default namespace's budget: a thousand weight versions. Every node has a copy.
const DEFAULT_NAMESPACE_BYTES_MAX: usize = 4 << 20;
/// Budget of each tenant.
const TENANT_BYTES_MAX: usize = 256 << 10;

const _: () = assert!(LAYOUT_BYTES_MAX <= TENANT_BYTES_MAX, "the largest record must fit into every budget");

/// The registered layouts.
#[derive(Debug, Default)]
pub(crate) struct Layouts(BTreeMap<(NamespaceId, LayoutRecordId), Arc<v1::LayoutRecord>>);

impl Layouts {
    pub(crate) fn find(&self, namespace: NamespaceId, id: &LayoutRecordId) -> Option<&Arc<v1::LayoutRecord>> {
        self.0.get(&(namespace, *id))
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<v1::LayoutRecord>> {
        self.0.values()
    }

    pub(crate) fn of_namespace(
        &self,
        namespace: NamespaceId,
    ) -> impl Iterator<Item = &Arc<v1::LayoutRecord>> {
        self.entries_of(namespace).map(|(_, record)| record)
    }

    /// Registers a layout, or renews its lifetime from `time_ms`, the replicated time. Also removes the expired layouts in
    /// all namespaces, and evicts other layouts in this namespace if its budget is too small.
    pub(super) fn put(&mut self, record: &v1::LayoutRecord, time_ms: u64) -> v1::Outcome {
        let Ok(id) = LayoutRecordId::try_from(&record.id[..]) else {
            return refused(RefusalReason::Malformed, "the id of a layout must be 16 bytes");
        };
        let namespace = NamespaceId(record.namespace_id);
        let mut record = v1::LayoutRecord { used_at_ms: time_ms, ..record.clone() };
        // A renewal without engine settings keeps the registered layout's settings.
        if record.traits.is_empty()
            && let Some(registered) = self.find(namespace, &id)
        {
            record.traits.clone_from(&registered.traits);
        }
        if record.models.is_empty() || record.encoded_len() > LAYOUT_BYTES_MAX {
            let detail = format!("a layout needs a served name, and may have {LAYOUT_BYTES_MAX} bytes");
            return refused(RefusalReason::Malformed, detail);
        }

        // The previous version of the layout must not count against the budget.
        self.0.remove(&(namespace, id));
        self.0.retain(|_, other| time_ms < other.used_at_ms.saturating_add(LAYOUT_LIFETIME_MS));
        self.make_space(namespace, counted_bytes(&record));
        self.0.insert((namespace, id), Arc::new(record));
        done(true)
    }

    /// Removes layouts of a namespace until its budget has `needed_bytes` free.
    fn make_space(&mut self, namespace: NamespaceId, needed_bytes: usize) {
        let budget_bytes = layout_bytes_max(namespace);
        while self.used_bytes(namespace) + needed_bytes > budget_bytes {
            let Some(oldest) = self.oldest_of_largest_model(namespace) else { return };
            self.0.remove(&(namespace, oldest));
        }
    }

    /// The layouts of a namespace, with their ids.
    fn entries_of(
        &self,
        namespace: NamespaceId,
    ) -> impl Iterator<Item = (LayoutRecordId, &Arc<v1::LayoutRecord>)> {
        let entries = self.0.range((namespace, [0; 16])..=(namespace, [u8::MAX; 16]));
        entries.map(|((_, id), record)| (*id, record))
    }

    fn used_bytes(&self, namespace: NamespaceId) -> usize {
        self.of_namespace(namespace).map(|record| counted_bytes(record)).sum()
    }

    /// Chooses the layout to evict from a namespace: the least recently used layout of the model with the most layouts. A
    /// training run, which has a layout for each weight version, therefore displaces only its own layouts.
    fn oldest_of_largest_model(&self, namespace: NamespaceId) -> Option<LayoutRecordId> {
        // The first served name identifies the model.
        let mut layouts_by_model = BTreeMap::<Option<&String>, usize>::new();
        for record in self.of_namespace(namespace) {
            *layouts_by_model.entry(record.models.first()).or_default() += 1;
        }

        let (id, _) = self.entries_of(namespace).max_by_key(|(_, record)| {
            let layout_count = layouts_by_model[&record.models.first()];
            (layout_count, Reverse(record.used_at_ms))
        })?;
        Some(id)
    }

    /// Appends the snapshot record of a layout to `out`. Returns false if there is no such layout.
    pub(super) fn read_record(&self, namespace: NamespaceId, id: &LayoutRecordId, out: &mut Vec<u8>) -> bool {
        encode_if_present(self.find(namespace, id).map(Arc::as_ref), out)
    }

    pub(super) fn restore(
        &mut self,
        namespace: NamespaceId,
        id: LayoutRecordId,
        value: &[u8],
    ) -> Result<Arc<v1::LayoutRecord>, RecordError> {
        let record =
            v1::LayoutRecord::decode(value).map_err(|_| RecordError("a layout record is unreadable"))?;
        let record = Arc::new(record);
        self.0.insert((namespace, id), Arc::clone(&record));
        Ok(record)
    }

    pub(super) fn record_keys(&self) -> impl Iterator<Item = RecordKey> {
        self.0.keys().map(|(namespace, id)| RecordKey::Layout(*namespace, *id))
    }
}

/// Returns how many bytes of layouts the cluster keeps for a namespace.
pub(crate) fn layout_bytes_max(namespace: NamespaceId) -> usize {
    if namespace == NamespaceId::DEFAULT { DEFAULT_NAMESPACE_BYTES_MAX } else { TENANT_BYTES_MAX }
}

/// The size with which a layout counts against the budget of its namespace.
fn counted_bytes(record: &v1::LayoutRecord) -> usize {
    record.encoded_len().max(LAYOUT_BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use hearth_proto::GroupId;
    use v1::command::Body;

    use super::*;
    use crate::state::State;
    use crate::state::tests::{apply, as_control, control};

    const TENANT: NamespaceId = NamespaceId(7);

    fn record(number: u128, model: &str) -> v1::LayoutRecord {
        let id = number.to_be_bytes().to_vec().into();
        v1::LayoutRecord { namespace_id: TENANT.0, id, models: vec![model.into()], ..Default::default() }
    }

    fn numbers(layouts: &Layouts) -> Vec<u128> {
        layouts.entries_of(TENANT).map(|(id, _)| u128::from_be_bytes(id)).collect()
    }

    #[test]
    fn a_renewal_keeps_the_traits_and_postpones_the_expiry() {
        let mut layouts = Layouts::default();
        layouts.put(&v1::LayoutRecord { traits: "{}".into(), ..record(1, "m") }, 0);
        layouts.put(&record(2, "m"), 0);
        layouts.put(&record(1, "m"), 5);
        layouts.put(&record(3, "m"), LAYOUT_LIFETIME_MS);
        assert_eq!(numbers(&layouts), [1, 3]);
        assert_eq!(layouts.find(TENANT, &1_u128.to_be_bytes()).unwrap().traits, "{}");
    }

    #[test]
    fn many_versions_of_one_model_displace_only_each_other() {
        let mut layouts = Layouts::default();
        layouts.put(&record(0, "served"), 0);
        layouts.put(&v1::LayoutRecord { namespace_id: 8, ..record(0, "trained") }, 0);
        for version in 1..=200 {
            layouts.put(&record(version, "trained"), version as u64);
        }
        let kept_versions = (TENANT_BYTES_MAX / LAYOUT_BYTES_MIN - 1) as u128;
        assert_eq!(numbers(&layouts), [0].into_iter().chain(201 - kept_versions..=200).collect::<Vec<_>>());
        assert_eq!(layouts.of_namespace(NamespaceId(8)).count(), 1);
    }

    #[test]
    fn invalid_records_change_nothing() {
        let mut layouts = Layouts::default();
        for invalid in [
            v1::LayoutRecord { id: vec![1].into(), ..record(1, "m") },
            v1::LayoutRecord { models: Vec::new(), ..record(1, "m") },
            v1::LayoutRecord { traits: "x".repeat(LAYOUT_BYTES_MAX), ..record(1, "m") },
        ] {
            assert_ne!(layouts.put(&invalid, 0), done(true));
        }
        assert!(numbers(&layouts).is_empty());
    }

    #[test]
    fn a_snapshot_without_epochs_gives_the_state_of_the_log() {
        let mut state = control();
        let spec = v1::NamespaceSpec { name: "deleted".into(), ..Default::default() };
        apply(&mut state, 0, Body::PutNamespace(v1::PutNamespace { spec: Some(spec) }));
        for namespace_id in [0, 1] {
            apply(&mut state, 0, Body::PutLayout(v1::LayoutRecord { namespace_id, ..record(1, "m") }));
        }
        let deletion = Body::DeleteNamespace(v1::DeleteNamespace { namespace_id: 1 });
        assert_eq!(Some(apply(&mut state, 0, deletion)), done(true).kind);

        let epochs_key = RecordKey::Epochs(NamespaceId::DEFAULT).encode();
        let mut restored = State::new(GroupId::CONTROL);
        for (key, value) in state.encode().iter().filter(|(key, _)| *key != epochs_key) {
            restored.restore(key, value).unwrap();
        }
        assert_eq!(restored.encode(), state.encode());
    }

    #[test]
    fn layouts_survive_a_snapshot() {
        let mut state = control();
        apply(&mut state, 9, Body::PutLayout(record(1, "m")));
        let mut restored = State::new(GroupId::CONTROL);
        for (key, value) in &state.encode() {
            restored.restore(key, value).unwrap();
        }
        assert_eq!(numbers(as_control(&restored).layouts()), [1]);
    }
}
