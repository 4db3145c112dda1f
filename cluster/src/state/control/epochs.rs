//! Purge epochs: which engine keys are revoked (INV-REVOKE, docs/internals/correctness.md).
//!
//! Each engine key has a model tag and an epoch. A purge raises the epoch of all tags in its namespace, except those that
//! only other served names have used. It therefore also covers weights that no engine could register.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hearth_proto::{BlockKey, LayoutId, ModelTag, NamespaceId, v1};
use prost::Message;

use crate::state::record::{RecordError, RecordKey, encode_if_present};

/// Highest epoch that follows from the time. It leaves epochs for many purges after a clock has jumped far ahead.
const TIMED_EPOCH_MAX: u32 = u32::MAX - (1 << 24);
/// Maximum number of model tag uses in the default namespace. An engine adds one for each checkpoint that it loads.
const DEFAULT_NAMESPACE_USES_MAX: usize = 1 << 15;
/// Maximum number of model tag uses per tenant. Every node has a copy.
const TENANT_USES_MAX: usize = 1 << 12;

/// The purge epochs for a namespace's model tags. Only a purge changes them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PurgeEpochs {
    /// The epoch of all tags that are not in `spared`.
    pub latest: u32,
    /// The tags that have kept an earlier epoch, because the later purges were for other models.
    pub spared: BTreeMap<ModelTag, u32>,
}

impl Default for PurgeEpochs {
    fn default() -> Self {
        Self { latest: Self::FIRST, spared: BTreeMap::new() }
    }
}

impl PurgeEpochs {
    /// The epoch before any purge.
    pub const FIRST: u32 = 1;

    /// Returns the epoch that keys with this tag must have.
    pub fn of(&self, model_tag: ModelTag) -> u32 {
        self.spared.get(&model_tag).copied().unwrap_or(self.latest)
    }

    /// Whether a key predates a purge of its model. A later epoch is valid, because the key's engine may have observed a
    /// purge before this node did.
    pub(crate) fn revokes(&self, key: &BlockKey) -> bool {
        key.model_and_epoch().is_some_and(|(model_tag, epoch)| epoch < self.of(model_tag))
    }
}

/// An engine with a served name has stored blocks with a model tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TagUse {
    model_tag: ModelTag,
    name_tag: ModelTag,
}

#[derive(Debug, Default)]
struct NamespaceEpochs {
    epochs: Arc<PurgeEpochs>,
    /// A use ends only with a purge of its tag.
    uses: BTreeSet<TagUse>,
    /// Whether a use was left out, because the list was full.
    is_incomplete: bool,
}

/// The epochs of all namespaces.
#[derive(Debug, Default)]
pub(crate) struct EpochTable(BTreeMap<NamespaceId, NamespaceEpochs>);

impl EpochTable {
    /// The epochs of a namespace; `None` if it has had neither an engine nor a purge.
    pub(crate) fn find(&self, namespace: NamespaceId) -> Option<&Arc<PurgeEpochs>> {
        self.0.get(&namespace).map(|entry| &entry.epochs)
    }

    pub(crate) fn all(&self) -> BTreeMap<NamespaceId, Arc<PurgeEpochs>> {
        self.0.iter().map(|(namespace, entry)| (*namespace, Arc::clone(&entry.epochs))).collect()
    }

    /// Records that the served names of a layout use its model tag.
    pub(super) fn record_uses(&mut self, layout: &v1::LayoutRecord) {
        let namespace = NamespaceId(layout.namespace_id);
        let uses_max =
            if namespace == NamespaceId::DEFAULT { DEFAULT_NAMESPACE_USES_MAX } else { TENANT_USES_MAX };
        let entry = self.0.entry(namespace).or_default();
        for name in &layout.models {
            let tag_use =
                TagUse { model_tag: layout.model_tag.to_be_bytes(), name_tag: LayoutId::model_tag(name) };
            if entry.uses.len() < uses_max {
                entry.uses.insert(tag_use);
            } else if !entry.uses.contains(&tag_use) {
                entry.is_incomplete = true;
            }
        }
    }

    /// Whether some tag uses in a namespace are unknown, so that only a purge of all its models is certain to be complete.
    pub(super) fn is_incomplete(&self, namespace: NamespaceId) -> bool {
        self.0.get(&namespace).is_some_and(|entry| entry.is_incomplete)
    }

    /// Returns the tags that a served name has used since their last purge.
    pub(super) fn tags_of(&self, model: &v1::PurgedModel) -> BTreeSet<ModelTag> {
        let Some(entry) = self.0.get(&NamespaceId(model.namespace_id)) else { return BTreeSet::new() };
        let name_tag = LayoutId::model_tag(&model.name);
        let uses = entry.uses.iter().filter(|tag_use| tag_use.name_tag == name_tag);
        uses.map(|tag_use| tag_use.model_tag).collect()
    }

    /// Starts a new epoch for a model. The epoch is the replicated time in seconds, or higher if it would otherwise not
    /// increase. A counter would repeat epochs after a recovery that has lost entries.
    pub(super) fn raise(&mut self, model: &v1::PurgedModel, time_ms: u64) {
        let purged_tags = self.tags_of(model);
        let entry = self.0.entry(NamespaceId(model.namespace_id)).or_default();
        if model.name.is_empty() {
            entry.uses.clear();
            entry.is_incomplete = false;
        } else {
            entry.uses.retain(|tag_use| !purged_tags.contains(&tag_use.model_tag));
        }

        let seconds = u32::try_from(time_ms.div_ceil(1_000)).unwrap_or(u32::MAX).min(TIMED_EPOCH_MAX);
        let spared_tags = entry.uses.iter().map(|tag_use| tag_use.model_tag);
        entry.epochs = Arc::new(PurgeEpochs {
            latest: seconds.max(entry.epochs.latest.saturating_add(1)),
            spared: spared_tags.map(|model_tag| (model_tag, entry.epochs.of(model_tag))).collect(),
        });
    }

    /// Forgets a namespace that was deleted.
    pub(super) fn remove(&mut self, namespace: NamespaceId) {
        self.0.remove(&namespace);
    }

    /// Appends the snapshot record of a namespace to `out`. Returns false if there is none.
    pub(super) fn read_record(&self, namespace: NamespaceId, out: &mut Vec<u8>) -> bool {
        let record = self.0.get(&namespace).map(NamespaceEpochs::to_record);
        encode_if_present(record.as_ref(), out)
    }

    pub(super) fn restore(&mut self, namespace: NamespaceId, value: &[u8]) -> Result<(), RecordError> {
        let record =
            v1::EpochsRecord::decode(value).map_err(|_| RecordError("a record of epochs is unreadable"))?;
        self.0.insert(namespace, NamespaceEpochs::from_record(&record));
        Ok(())
    }

    pub(super) fn record_keys(&self) -> impl Iterator<Item = RecordKey> {
        self.0.keys().map(|namespace| RecordKey::Epochs(*namespace))
    }
}

impl NamespaceEpochs {
    fn to_record(&self) -> v1::EpochsRecord {
        let spared = self.epochs.spared.iter().map(|(model_tag, epoch)| v1::SparedTag {
            model_tag: u32::from_be_bytes(*model_tag),
            epoch: *epoch,
        });
        let uses = self.uses.iter().map(|tag_use| v1::TagUse {
            model_tag: u32::from_be_bytes(tag_use.model_tag),
            name_tag: u32::from_be_bytes(tag_use.name_tag),
        });
        v1::EpochsRecord {
            latest: self.epochs.latest,
            spared: spared.collect(),
            uses: uses.collect(),
            is_incomplete: self.is_incomplete,
        }
    }

    fn from_record(record: &v1::EpochsRecord) -> Self {
        let spared = record.spared.iter().map(|spared| (spared.model_tag.to_be_bytes(), spared.epoch));
        let uses = record.uses.iter().map(|tag_use| TagUse {
            model_tag: tag_use.model_tag.to_be_bytes(),
            name_tag: tag_use.name_tag.to_be_bytes(),
        });
        Self {
            epochs: Arc::new(PurgeEpochs { latest: record.latest, spared: spared.collect() }),
            uses: uses.collect(),
            is_incomplete: record.is_incomplete,
        }
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::GroupId;
    use v1::command::Body;

    use super::*;
    use crate::state::State;
    use crate::state::outcome::done;
    use crate::state::tests::{apply, as_control, control};

    const TENANT: NamespaceId = NamespaceId(7);

    fn register(state: &mut State, name: &str, model_tag: u32) {
        let id = [LayoutId::model_tag(name), model_tag.to_be_bytes(), [0; 4], [0; 4]].concat().into();
        let models = vec![name.into()];
        let layout = v1::LayoutRecord { namespace_id: TENANT.0, id, models, model_tag, ..Default::default() };
        apply(state, 0, Body::PutLayout(layout));
    }

    /// Returns whether the purge has started.
    fn purge(state: &mut State, name: &str, time_ms: u64) -> bool {
        let model = Some(v1::PurgedModel { namespace_id: TENANT.0, name: name.into() });
        let command = Body::StartPurge(v1::Purge { model, ..Default::default() });
        Some(apply(state, time_ms, command)) == done(true).kind
    }

    fn epoch_of(state: &State, model_tag: u32) -> u32 {
        as_control(state).epochs().find(TENANT).unwrap().of(model_tag.to_be_bytes())
    }

    #[test]
    fn a_purge_spares_only_the_weights_that_other_models_alone_have_used() {
        let mut state = control();
        register(&mut state, "other", 1_000);
        // The table of layouts forgets most of these.
        for version in 0..200 {
            register(&mut state, "trained", version);
        }
        register(&mut state, "promoted", 3);

        assert!(!purge(&mut state, "misspelt", 50_000));
        assert!(purge(&mut state, "trained", 50_000));
        assert!((0..200).all(|version| epoch_of(&state, version) == 50));
        assert_eq!(epoch_of(&state, 999), 50, "an engine could not register these weights");
        assert_eq!(epoch_of(&state, 1_000), PurgeEpochs::FIRST);
        assert!(as_control(&state).epochs().find(NamespaceId::DEFAULT).is_none(), "INV-TENANT");
    }

    #[test]
    fn every_purge_raises_the_epoch_whatever_the_clock() {
        let mut state = control();
        register(&mut state, "m", 1);
        for time_ms in [50_000, 50_000, 0, u64::MAX / 2, u64::MAX / 2] {
            let before = epoch_of(&state, 1);
            assert!(purge(&mut state, "m", time_ms));
            assert!(epoch_of(&state, 1) > before);
        }
    }

    #[test]
    fn a_purge_that_may_be_incomplete_fails() {
        let mut state = control();
        for version in 0..TENANT_USES_MAX as u32 {
            register(&mut state, "trained", version);
        }
        register(&mut state, "promoted", 3);

        assert!(!purge(&mut state, "promoted", 50_000));
        assert!(purge(&mut state, "", 50_000));
        assert_eq!(epoch_of(&state, 3), 50);
        assert!(purge(&mut state, "promoted", 60_000));
    }

    #[test]
    fn epochs_and_uses_survive_a_snapshot() {
        let mut state = control();
        for (name, model_tag) in [("a", 1), ("b", 2), ("c", 3)] {
            register(&mut state, name, model_tag);
        }
        assert!(purge(&mut state, "a", 50_000));
        register(&mut state, "a", 1);

        let mut restored = State::new(GroupId::CONTROL);
        for (key, value) in &state.encode() {
            restored.restore(key, value).unwrap();
        }
        assert!(purge(&mut restored, "b", 60_000));
        assert_eq!([1, 2, 3].map(|model_tag| epoch_of(&restored, model_tag)), [50, 60, PurgeEpochs::FIRST]);
    }
}
