//! Pin quotas: no pin exceeds the quota of its namespace, and none within the quota is refused. Every node counts the
//! same pinned bytes (INV-PIN, INV-TENANT).
//!
//! *Source*: docs/internals/invariants.md; `proto/proto/hearth/v1/command.proto`, NamespaceSpec.

use std::collections::BTreeMap;

use hearth_proto::v1::RefusalReason;
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{GroupId, NamespaceId, v1};

use super::namespaces::{NamespaceHistory, NamespaceState};
use crate::invariants::NodeView;
use crate::invariants::applied_log::{AppliedEntry, AppliedLog};

/// The next entry to check, and the last entry checked on each boot of each machine.
#[derive(Default)]
pub(in crate::invariants) struct PinQuota {
    next_index: u64,
    checked: BTreeMap<(usize, u8), u64>,
}

impl PinQuota {
    pub(in crate::invariants) fn check(
        &mut self,
        nodes: &[NodeView],
        applied_log: &AppliedLog,
        namespaces: &NamespaceHistory,
    ) -> Result<(), String> {
        for (index, entry) in applied_log.entries_from(GroupId::CONTROL, self.next_index) {
            let Some(after) = namespaces.state_after(index) else { break };
            self.next_index = index + 1;
            check_entry(&namespaces.state_before(index, entry), after, entry)
                .map_err(|what| format!("INV-PIN: quota: entry {index}: {what}: {:?}", entry.applied))?;
        }
        nodes.iter().try_for_each(|node| self.compare(node, namespaces))
    }

    /// Compares the pinned bytes and quotas on a node with those that follow from the log.
    fn compare(&mut self, node: &NodeView, namespaces: &NamespaceHistory) -> Result<(), String> {
        // The node may answer from a relayed copy of the control state, which is ahead of its own log.
        let applied = node.cluster.control_index();
        let boot = (node.machine.index, node.machine.boot_number());
        let Some(expected) = namespaces.state_after(applied) else { return Ok(()) };
        if self.checked.insert(boot, applied) == Some(applied) {
            return Ok(());
        }
        for namespace in expected.namespaces() {
            let pins = node.cluster.pins(NamespaceId(namespace));
            let found = (pins.pinned_bytes, Some(pins.pin_quota_bytes));
            let counted = (expected.pinned_bytes(namespace), expected.quota(namespace));
            if found != counted {
                return Err(format!(
                    "INV-PIN: quota: after entry {applied}, {} counts {found:?} of namespace {namespace}, but the log gives \
                     {counted:?}",
                    node.machine.name
                ));
            }
        }
        Ok(())
    }
}

fn check_entry(before: &NamespaceState, after: &NamespaceState, entry: &AppliedEntry) -> Result<(), String> {
    match (entry.body(), entry.outcome()) {
        (Some(Body::PinBlocks(pin)), Some(Kind::Pinned(pinned))) => {
            let namespace = pin.namespace_id;
            let (used, quota) = (after.pinned_bytes(namespace), before.quota(namespace));
            if quota.is_none_or(|quota| used > quota) {
                return Err(format!("namespace {namespace} pins {used} bytes, its quota is {quota:?}"));
            }
            if pinned.pinned_bytes != used {
                return Err(format!("it pins {used} bytes, and the caller received another number"));
            }
            Ok(())
        }
        (Some(Body::PinBlocks(pin)), Some(Kind::Refused(refused)))
            if refused.reason() == RefusalReason::Quota =>
        {
            let (others, size) = pin_costs(before, pin);
            match before.quota(pin.namespace_id) {
                Some(quota) if others + size <= quota => Err(format!(
                    "a pin of {size} bytes was refused with {others} bytes pinned and a quota of {quota}"
                )),
                _ => Ok(()),
            }
        }
        (Some(Body::DeleteNamespace(delete)), Some(Kind::Done(v1::Done { changed: true }))) => {
            match before.pinned_bytes(delete.namespace_id) {
                0 => Ok(()),
                bytes => Err(format!("a namespace was deleted that pins {bytes} bytes")),
            }
        }
        _ => Ok(()),
    }
}

/// Returns the bytes of the other pins in the pin's namespace, and those of the pin itself.
fn pin_costs(before: &NamespaceState, pin: &v1::PinBlocks) -> (u64, u64) {
    let replaced = before.pins.get(&(pin.namespace_id, pin.pin_id.clone())).map_or(0, |pin| pin.size_bytes);
    let size = if pin.keys.is_empty() { replaced } else { pin.size_bytes };
    (before.pinned_bytes(pin.namespace_id) - replaced, size)
}
