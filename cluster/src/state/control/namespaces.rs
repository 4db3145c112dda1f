//! Namespaces: the tenants of a cluster, with their quotas and the defaults for their blocks.

use std::collections::BTreeMap;

use hearth_proto::{NamespaceId, Priority, limits, v1};
use prost::Message;
use v1::RefusalReason;

use crate::state::outcome::{done, refused};
use crate::state::record::{RecordError, RecordKey};

/// Largest number of namespaces in a cluster.
pub(in crate::state) const NAMESPACES_MAX: usize = 1_024;
/// Longest name of a namespace.
pub(in crate::state) const NAMESPACE_NAME_BYTES_MAX: usize = 64;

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
        self.by_id.get(&id).or_else(|| (id == NamespaceId::DEFAULT).then_some(&self.default_spec))
    }

    /// The namespace with this name.
    pub(crate) fn find_by_name(&self, name: &str) -> Option<&v1::NamespaceSpec> {
        self.all().find(|spec| spec.name == name)
    }

    /// Every namespace, by id.
    pub(crate) fn all(&self) -> impl Iterator<Item = &v1::NamespaceSpec> {
        let stored = self.by_id.contains_key(&NamespaceId::DEFAULT);
        (!stored).then_some(&self.default_spec).into_iter().chain(self.by_id.values())
    }

    /// Creates or changes a namespace. `last_id` is the highest id that was ever issued. Ids are not reused, so that no
    /// tenant can read the blocks of a deleted namespace (INV-TENANT).
    pub(super) fn put(&mut self, put: &v1::PutNamespace, last_id: &mut u32) -> v1::Outcome {
        let Some(spec) = &put.spec else {
            return refused(RefusalReason::Malformed, "the namespace is missing");
        };
        if let Err(detail) = check(spec) {
            return refused(RefusalReason::Malformed, detail);
        }
        let named = self.find_by_name(&spec.name).map(|spec| spec.namespace_id);
        let id = match (spec.namespace_id, named) {
            (0, Some(id)) => id,
            (0, None) => match self.next_id(*last_id) {
                Ok(id) => id,
                Err(refusal) => return refusal,
            },
            (id, _) if self.find(NamespaceId(id)).is_none() => {
                let detail = format!("there is no namespace {id}; omit the id to create a new one");
                return refused(RefusalReason::UnknownNamespace, detail);
            }
            (id, Some(other)) if other != id => {
                let detail =
                    format!("namespace {other} has the name {:?} already; choose another one", spec.name);
                return refused(RefusalReason::InUse, detail);
            }
            (id, _) => id,
        };
        let spec = v1::NamespaceSpec { namespace_id: id, ..spec.clone() };
        if self.find(NamespaceId(id)) == Some(&spec) {
            return done(false);
        }
        if id > *last_id {
            *last_id = id;
        }
        self.by_id.insert(NamespaceId(id), spec);
        done(true)
    }

    /// Deletes a namespace without pins.
    pub(super) fn delete(&mut self, id: NamespaceId, pins: usize) -> v1::Outcome {
        if id == NamespaceId::DEFAULT {
            return refused(RefusalReason::InUse, "the namespace \"default\" cannot be deleted");
        }
        let Some(spec) = self.by_id.get(&id) else { return done(false) };
        if pins > 0 {
            let detail = format!("namespace {:?} has {pins} pins; unpin them first", spec.name);
            return refused(RefusalReason::InUse, detail);
        }
        self.by_id.remove(&id);
        done(true)
    }

    fn next_id(&self, last_id: u32) -> Result<u32, v1::Outcome> {
        let is_below_limit = self.all().count() < NAMESPACES_MAX;
        last_id.checked_add(1).filter(|_| is_below_limit).ok_or_else(|| {
            let detail = format!("a cluster has at most {NAMESPACES_MAX} namespaces; delete one");
            refused(RefusalReason::Limit, detail)
        })
    }

    pub(super) fn read_record(&self, id: NamespaceId, out: &mut Vec<u8>) -> bool {
        self.by_id.get(&id).map(|spec| spec.encode_raw(out)).is_some()
    }

    pub(super) fn restore(&mut self, id: NamespaceId, value: &[u8]) -> Result<(), RecordError> {
        let spec = v1::NamespaceSpec::decode(value)
            .map_err(|_| RecordError("the record of a namespace is unreadable"))?;
        if spec.namespace_id != id.0 || self.by_id.insert(id, spec).is_some() {
            return Err(RecordError("a namespace has another id than its key, or exists twice"));
        }
        Ok(())
    }

    pub(super) fn record_keys(&self) -> impl Iterator<Item = RecordKey> {
        self.by_id.keys().map(|id| RecordKey::Namespace(*id))
    }
}

fn check(spec: &v1::NamespaceSpec) -> Result<(), String> {
    let limit = NAMESPACE_NAME_BYTES_MAX;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if !(1..=limit).contains(&spec.name.len()) || !spec.name.bytes().all(is_allowed) {
        return Err(format!("the name of a namespace is 1 to {limit} letters, digits, '-', '_' or '.'"));
    }
    if spec.name == NamespaceId::DEFAULT_NAME && spec.namespace_id != NamespaceId::DEFAULT.0 {
        return Err("\"default\" is the name of namespace 0".into());
    }
    if spec.default_priority > u32::from(Priority::MAX.value()) {
        return Err(format!("a priority is 0 to 100, not {}", spec.default_priority));
    }
    if spec.default_duration_ms > limits::RETENTION_MS_MAX {
        return Err(format!("a duration is up to {} ms; 0 is without end", limits::RETENTION_MS_MAX));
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
