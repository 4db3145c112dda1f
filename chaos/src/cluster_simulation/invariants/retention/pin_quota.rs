//! Pin quotas: no pin exceeds its namespace's quota, and none within the quota is refused. Every node counts the same pinned
//! bytes (INV-PIN, INV-TENANT).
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
use crate::world::machine::Boot;

/// The next entry to check, and the last entry checked on each boot of each machine.
#[derive(Default)]
pub(in crate::invariants) struct PinQuota {
    next_index: u64,
    last_checked: BTreeMap<Boot, u64>,
}

impl PinQuota {
    /// Checks the outcome of each new entry of the control log against the quotas. Then compares the pinned bytes and
    /// quotas on each node with the model `namespaces`.
    pub(in crate::invariants) fn check(
        &mut self,
        nodes: &[NodeView],
        applied_log: &AppliedLog,
        namespaces: &NamespaceHistory,
    ) -> Result<(), String> {
        for (index, entry) in applied_log.entries_from(GroupId::CONTROL, self.next_index) {
            let Some(after) = namespaces.state_after(index) else { break };
            self.next_index = index + 1;
            let before = namespaces.state_before(index, entry);
            if let Err(problem) = check_entry(&before, after, entry) {
                return Err(format!("INV-PIN: quota: entry {index}: {problem}: {:?}", entry.applied));
            }
        }

        for node in nodes {
            self.compare(node, namespaces)?;
        }
        Ok(())
    }

    /// Checks that a node reports the pinned bytes and quotas that the model has at the node's index of the control log.
    /// Skips a node that is ahead of the model, or whose index has not changed since its last comparison.
    fn compare(&mut self, node: &NodeView, namespaces: &NamespaceHistory) -> Result<(), String> {
        // The node may respond from a relayed copy of the control state, which is ahead of its own log.
        let applied_index = node.cluster.control_index();
        let Some(state) = namespaces.state_after(applied_index) else { return Ok(()) };
        let checked_before = self.last_checked.insert(node.machine.boot(), applied_index);
        if checked_before == Some(applied_index) {
            return Ok(());
        }

        for namespace in state.namespaces() {
            let pins = node.cluster.pins(NamespaceId(namespace));
            let actual = (pins.pinned_bytes, Some(pins.pin_quota_bytes));
            let expected = (state.pinned_bytes(namespace), state.quota(namespace));
            if actual != expected {
                return Err(format!(
                    "INV-PIN: quota: after entry {applied_index}, {} counts {actual:?} of namespace {namespace}, but the log \
                     gives {expected:?}",
                    node.machine.name
                ));
            }
        }
        Ok(())
    }
}

/// Checks that a granted pin stays within the quota, that a pin refused for the quota would have exceeded it, and that a
/// deleted namespace had no pinned bytes. `before` and `after` are the states of the model around `entry`.
fn check_entry(before: &NamespaceState, after: &NamespaceState, entry: &AppliedEntry) -> Result<(), String> {
    match (entry.body(), entry.outcome()) {
        (Some(Body::PinBlocks(pin)), Some(Kind::Pinned(pinned))) => {
            let namespace = pin.namespace_id;
            let pinned_bytes = after.pinned_bytes(namespace);
            let quota = before.quota(namespace);
            if quota.is_none_or(|quota_bytes| pinned_bytes > quota_bytes) {
                return Err(format!(
                    "namespace {namespace} pins {pinned_bytes} bytes, its quota is {quota:?}"
                ));
            }
            if pinned.pinned_bytes != pinned_bytes {
                return Err(format!("it pins {pinned_bytes} bytes, and the caller received another number"));
            }
            Ok(())
        }
        (Some(Body::PinBlocks(pin)), Some(Kind::Refused(refused)))
            if refused.reason() == RefusalReason::Quota =>
        {
            check_refusal(before, pin)
        }
        (Some(Body::DeleteNamespace(delete)), Some(Kind::Done(v1::Done { changed: true }))) => {
            let pinned_bytes = before.pinned_bytes(delete.namespace_id);
            if pinned_bytes > 0 {
                return Err(format!("a namespace was deleted that pins {pinned_bytes} bytes"));
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Checks that a pin that was refused because of the quota would indeed have exceeded it.
fn check_refusal(before: &NamespaceState, pin: &v1::PinBlocks) -> Result<(), String> {
    let Some(quota_bytes) = before.quota(pin.namespace_id) else { return Ok(()) };
    let replaced_bytes = before.pin(pin.namespace_id, &pin.pin_id).map_or(0, |replaced| replaced.size_bytes);
    let other_pins_bytes = before.pinned_bytes(pin.namespace_id) - replaced_bytes;
    let is_renewal = pin.keys.is_empty();
    let size_bytes = if is_renewal { replaced_bytes } else { pin.size_bytes };

    if other_pins_bytes + size_bytes <= quota_bytes {
        return Err(format!(
            "a pin of {size_bytes} bytes was refused with {other_pins_bytes} bytes pinned and a quota of {quota_bytes}"
        ));
    }
    Ok(())
}
