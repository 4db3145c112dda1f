//! Pin lifetime: an acknowledged pin exists on every node until it is removed or expires by replicated time, and on none
//! afterwards, despite crashes and snapshots (INV-PIN).
//!
//! *Source*: docs/internals/invariants.md; `proto/proto/hearth/v1/command.proto`, PinBlocks.

use std::collections::{BTreeMap, BTreeSet};

use hearth_proto::v1::RefusalReason;
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{GroupId, NamespaceId, v1};

use super::namespaces::{NamespaceHistory, NamespaceState};
use crate::invariants::NodeView;
use crate::invariants::applied_log::{AppliedEntry, AppliedLog};
use crate::workload::ObservedPin;
use crate::world::machine::Boot;

/// The next entry to check, every pin that was created, and the last entry checked on each boot of each machine.
#[derive(Default)]
pub(in crate::invariants) struct PinLifetimes {
    next_index: u64,
    created: BTreeSet<ObservedPin>,
    last_checked: BTreeMap<Boot, u64>,
}

impl PinLifetimes {
    /// Checks the outcome of each new entry of the control log against the pins before it, and that the log has created
    /// all `received_pins` of the clients. Then compares the pins on each node with the model `namespaces`.
    pub(in crate::invariants) fn check(
        &mut self,
        nodes: &[NodeView],
        applied_log: &AppliedLog,
        namespaces: &NamespaceHistory,
        received_pins: &[ObservedPin],
    ) -> Result<(), String> {
        for (index, entry) in applied_log.entries_from(GroupId::CONTROL, self.next_index) {
            if index >= namespaces.len() {
                break;
            }
            self.next_index = index + 1;
            let before = namespaces.state_before(index, entry);
            if let Err(problem) = self.check_entry(&before, entry) {
                return Err(format!("INV-PIN: entry {index}: {problem}: {:?}", entry.applied));
            }
        }

        for pin in received_pins {
            if !self.created.contains(pin) {
                return Err(format!("INV-PIN: a client received a pin that was never created: {pin:?}"));
            }
        }
        for node in nodes {
            self.compare(node, namespaces)?;
        }
        Ok(())
    }

    /// Checks that the outcome of a pin or unpin command agrees with the pins that existed `before` its entry. Records each
    /// granted pin.
    fn check_entry(&mut self, before: &NamespaceState, entry: &AppliedEntry) -> Result<(), &'static str> {
        match (entry.body(), entry.outcome()) {
            (Some(Body::PinBlocks(pin)), Some(outcome)) => {
                self.check_pin(before, pin, outcome, entry.time_ms())
            }
            (Some(Body::UnpinBlocks(unpin)), Some(Kind::Done(done))) => {
                let existed = before.pin(unpin.namespace_id, &unpin.pin_id).is_some();
                if done.changed != existed {
                    return Err("the outcome of an unpin does not match the log");
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Checks the outcome of a request that creates or renews a pin: only an existing pin is renewed, a granted pin lasts
    /// for the requested time, and an existing pin is not refused as unknown. Records a granted pin, for comparison with
    /// the pins that clients have received.
    fn check_pin(
        &mut self,
        before: &NamespaceState,
        pin: &v1::PinBlocks,
        outcome: &Kind,
        now_ms: u64,
    ) -> Result<(), &'static str> {
        let existed = before.pin(pin.namespace_id, &pin.pin_id).is_some();
        let is_renewal = pin.keys.is_empty();
        match outcome {
            Kind::Pinned(pinned) => {
                if is_renewal && !existed {
                    return Err("a pin was renewed after its end");
                }
                if pinned.expires_at_ms != now_ms + pin.ttl_ms {
                    return Err("a pin does not last for the requested time");
                }
                self.created.insert(ObservedPin {
                    pin_id: pin.pin_id.clone(),
                    expires_at_ms: pinned.expires_at_ms,
                    pinned_bytes: pinned.pinned_bytes,
                });
                Ok(())
            }
            Kind::Refused(refused) if refused.reason() == RefusalReason::UnknownPin && existed => {
                Err("a pin was removed before its end")
            }
            _ => Ok(()),
        }
    }

    /// Checks that a node lists the pins that the model has at the node's index of the control log. Skips a node that is
    /// ahead of the model, or whose index has not changed since its last comparison.
    fn compare(&mut self, node: &NodeView, namespaces: &NamespaceHistory) -> Result<(), String> {
        // The node may respond from a relayed copy of the control state, which is ahead of its own log.
        let applied_index = node.cluster.control_index();
        let Some(state) = namespaces.state_after(applied_index) else { return Ok(()) };
        let checked_before = self.last_checked.insert(node.machine.boot(), applied_index);
        if checked_before == Some(applied_index) {
            return Ok(());
        }

        for namespace in state.namespaces() {
            let actual = node.cluster.pins(NamespaceId(namespace)).pins;
            let expected = state.list_pins(namespace);
            if actual != expected {
                let name = &node.machine.name;
                return Err(format!(
                    "INV-PIN: after entry {applied_index}, {name} has the pins {actual:?} of namespace {namespace}, \
                     but the log gives {expected:?}"
                ));
            }
        }
        Ok(())
    }
}
