//! Namespaces: a cluster's tenants, with their quotas and the defaults for their blocks.
//!
//! Blocks name their namespace by its id, so no id may be issued twice (INV-TENANT). A recovery loses log entries, and the
//! same old metadata can be recovered several times, so no stored counter can ensure that. A recovered cluster therefore
//! starts its ids at the current time in seconds, and never issues one that is ahead of the clock. Ids have 32 bits, which
//! suffices until the year 2106.

use std::collections::BTreeMap;

use hearth_proto::{NamespaceId, Priority, limits, v1};
use prost::Message;
use v1::RefusalReason;

use crate::state::command::SECOND_VERSION;
use crate::state::outcome::{done, refused};
use crate::state::record::{RecordError, RecordKey, encode_if_present};

/// Largest number of namespaces in a cluster.
pub(in crate::state) const NAMESPACES_MAX: usize = 1_024;
/// Longest name of a namespace.
pub(in crate::state) const NAMESPACE_NAME_BYTES_MAX: usize = 64;
/// Number of ids that a recovery skips if it cannot use the clock. It is far more than the lost log entries can plausibly
/// have issued.
const SKIPPED_IDS: u32 = 1 << 20;

/// Every namespace, by id.
#[derive(Debug)]
pub(crate) struct Namespaces {
    by_id: BTreeMap<NamespaceId, v1::NamespaceSpec>,
    /// The settings of namespace 0 until an operator changes them. They must be equal on all replicas, whatever their
    /// build.
    default_spec: v1::NamespaceSpec,
}

impl Default for Namespaces {
    fn default() -> Self {
        let default_spec = v1::NamespaceSpec {
            namespace_id: NamespaceId::DEFAULT.0,
            name: NamespaceId::DEFAULT_NAME.into(),
            pin_quota_bytes: limits::PIN_QUOTA_BYTES_DEFAULT,
            default_priority: u32::from(Priority::DEFAULT.value()),
            ..Default::default()
        };
        Self { by_id: BTreeMap::new(), default_spec }
    }
}

impl Namespaces {
    /// The namespace with this id.
    pub(crate) fn find(&self, id: NamespaceId) -> Option<&v1::NamespaceSpec> {
        match self.by_id.get(&id) {
            None if id == NamespaceId::DEFAULT => Some(&self.default_spec),
            stored => stored,
        }
    }

    /// The namespace with this name.
    pub(crate) fn find_by_name(&self, name: &str) -> Option<&v1::NamespaceSpec> {
        self.all().find(|spec| spec.name == name)
    }

    /// Every namespace, by id.
    pub(crate) fn all(&self) -> impl Iterator<Item = &v1::NamespaceSpec> {
        // The default namespace always exists, but the table has it only once an operator has changed it.
        let is_default_stored = self.by_id.contains_key(&NamespaceId::DEFAULT);
        let unstored_default = if is_default_stored { None } else { Some(&self.default_spec) };
        unstored_default.into_iter().chain(self.by_id.values())
    }

    /// Creates or changes a namespace. Ids are not reused, so that no tenant can read the blocks of a deleted namespace
    /// (INV-TENANT).
    pub(super) fn put(&mut self, put: &v1::PutNamespace, cluster: &mut v1::ClusterRecord) -> v1::Outcome {
        let Some(spec) = &put.spec else {
            return refused(RefusalReason::Malformed, "the namespace is missing");
        };
        if let Err(detail) = check_spec(spec) {
            return refused(RefusalReason::Malformed, detail);
        }
        let id = match self.resolve_id(spec, cluster) {
            Ok(id) => id,
            Err(refusal) => return refusal,
        };

        let spec = v1::NamespaceSpec { namespace_id: id, ..spec.clone() };
        if self.find(NamespaceId(id)) == Some(&spec) {
            return done(false);
        }
        cluster.last_namespace_id = cluster.last_namespace_id.max(id);
        self.by_id.insert(NamespaceId(id), spec);
        done(true)
    }

    /// Returns the id of the namespace that `spec` changes or creates.
    /// Refuses an unknown id, a name that another namespace has, and a new namespace beyond the limit.
    fn resolve_id(&self, spec: &v1::NamespaceSpec, cluster: &v1::ClusterRecord) -> Result<u32, v1::Outcome> {
        let id_with_name = self.find_by_name(&spec.name).map(|namesake| namesake.namespace_id);
        let id = spec.namespace_id;
        // Without an id, the name selects the namespace, and an unknown name creates one.
        if id == 0 {
            return match id_with_name {
                Some(id) => Ok(id),
                None => self.next_id(cluster),
            };
        }

        if self.find(NamespaceId(id)).is_none() {
            let detail = format!("there is no namespace {id}; omit the id to create a new one");
            return Err(refused(RefusalReason::UnknownNamespace, detail));
        }
        if let Some(other_id) = id_with_name
            && other_id != id
        {
            let detail =
                format!("namespace {other_id} has the name {:?} already; choose another one", spec.name);
            return Err(refused(RefusalReason::InUse, detail));
        }
        Ok(id)
    }

    /// Deletes a namespace. `pin_count` is the number of its pins. A namespace with pins and the default namespace cannot
    /// be deleted.
    pub(super) fn delete(&mut self, id: NamespaceId, pin_count: usize) -> v1::Outcome {
        if id == NamespaceId::DEFAULT {
            return refused(RefusalReason::InUse, "the namespace \"default\" cannot be deleted");
        }
        let Some(spec) = self.by_id.get(&id) else { return done(false) };
        if pin_count > 0 {
            let detail = format!("namespace {:?} has {pin_count} pins; unpin them first", spec.name);
            return refused(RefusalReason::InUse, detail);
        }
        self.by_id.remove(&id);
        done(true)
    }

    /// Returns the id for a new namespace, or the refusal if the cluster can have no further one now.
    fn next_id(&self, cluster: &v1::ClusterRecord) -> Result<u32, v1::Outcome> {
        let last_id = cluster.last_namespace_id;
        if self.all().count() >= NAMESPACES_MAX || last_id == u32::MAX {
            let detail = format!("a cluster has at most {NAMESPACES_MAX} namespaces; delete one");
            return Err(refused(RefusalReason::Limit, detail));
        }
        // A counter that is already ahead does not wait, because a wrong clock may have put it years ahead.
        let follows_clock = cluster.finalized_version >= SECOND_VERSION && !cluster.former_epochs.is_empty();
        if follows_clock && id_of_clock(cluster) == Some(last_id) {
            let detail =
                "a recovered cluster creates one namespace per second on average; repeat the command";
            return Err(refused(RefusalReason::TooEarly, detail));
        }
        Ok(last_id + 1)
    }

    /// Appends the snapshot record of a namespace to `out`. Returns false if the table has no such namespace.
    pub(super) fn read_record(&self, id: NamespaceId, out: &mut Vec<u8>) -> bool {
        encode_if_present(self.by_id.get(&id), out)
    }

    pub(super) fn restore(&mut self, id: NamespaceId, value: &[u8]) -> Result<(), RecordError> {
        let spec = v1::NamespaceSpec::decode(value)
            .map_err(|_| RecordError("the record of a namespace is unreadable"))?;
        if spec.namespace_id != id.0 || self.by_id.contains_key(&id) {
            return Err(RecordError("a namespace has another id than its key, or exists twice"));
        }
        self.by_id.insert(id, spec);
        Ok(())
    }

    pub(super) fn record_keys(&self) -> impl Iterator<Item = RecordKey> {
        self.by_id.keys().map(|id| RecordKey::Namespace(*id))
    }
}

/// Keeps a recovered cluster from issuing an id of its lost entries, whose blocks return with the other nodes.
pub(super) fn skip_lost_ids(cluster: &mut v1::ClusterRecord) {
    if cluster.finalized_version >= SECOND_VERSION {
        // The recovery has the time of the old metadata. The next command has the time at which the cluster runs again.
        cluster.awaits_clock = true;
    } else {
        cluster.last_namespace_id = cluster.last_namespace_id.saturating_add(SKIPPED_IDS);
    }
}

/// Raises the id counter to the replicated time in seconds, if this is the first command after a recovery.
pub(super) fn raise_ids_after_recovery(cluster: &mut v1::ClusterRecord) {
    if !std::mem::take(&mut cluster.awaits_clock) {
        return;
    }
    cluster.last_namespace_id = match id_of_clock(cluster) {
        Some(id) if id >= cluster.last_namespace_id => id,
        _ => cluster.last_namespace_id.saturating_add(SKIPPED_IDS),
    };
}

/// The replicated time in seconds; `None` if it would leave too few ids.
fn id_of_clock(cluster: &v1::ClusterRecord) -> Option<u32> {
    u32::try_from(cluster.time_ms / 1_000).ok().filter(|id| *id <= u32::MAX - SKIPPED_IDS)
}

/// Checks a namespace's name and limits. The error is the refusal message.
fn check_spec(spec: &v1::NamespaceSpec) -> Result<(), String> {
    check_namespace_name(&spec.name)?;
    if spec.name == NamespaceId::DEFAULT_NAME && spec.namespace_id != NamespaceId::DEFAULT.0 {
        return Err("\"default\" is the name of namespace 0".into());
    }
    if spec.default_priority > u32::from(Priority::MAX.value()) {
        return Err(format!("a priority is 0 to 100, not {}", spec.default_priority));
    }
    if spec.default_duration_ms > limits::RETENTION_MS_MAX {
        return Err(format!("a duration is up to {} ms; 0 is without end", limits::RETENTION_MS_MAX));
    }
    if spec.max_age_ms > limits::BLOCK_AGE_MS_MAX {
        return Err(format!(
            "a maximum age is up to {} seconds; 0 is none",
            limits::BLOCK_AGE_MS_MAX / 1_000
        ));
    }
    if spec.replicas > limits::REPLICAS_MAX {
        return Err(format!("a block has up to {} copies, not {}", limits::REPLICAS_MAX, spec.replicas));
    }
    if spec.quota_bytes != 0 && spec.pin_quota_bytes > spec.quota_bytes {
        return Err(format!(
            "the quota is {} bytes, but the pin quota is {}: lower that too",
            spec.quota_bytes, spec.pin_quota_bytes
        ));
    }
    Ok(())
}

/// Checks that a namespace can have this name.
///
/// # Errors
/// The refusal message, which states the rule.
pub fn check_namespace_name(name: &str) -> Result<(), String> {
    let limit = NAMESPACE_NAME_BYTES_MAX;
    let has_valid_length = (1..=limit).contains(&name.len());
    if has_valid_length && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
        return Ok(());
    }
    Err(format!("the name of a namespace is 1 to {limit} letters, digits, '-', '_' or '.'"))
}
