//! Lifetime of pins: an acknowledged pin exists on every node until it is removed or expires by replicated time, and on
//! none afterwards, despite crashes and snapshots (INV-PIN).
//!
//! *Source*: docs/internals/invariants.md; `proto/proto/hearth/v1/command.proto`, PinBlocks.

use std::collections::{BTreeMap, BTreeSet};

use hearth_proto::v1::RefusalReason;
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{GroupId, NamespaceId};

use super::namespaces::{NamespaceHistory, NamespaceState};
use crate::invariants::NodeView;
use crate::invariants::applied_log::{AppliedEntry, AppliedLog};
use crate::workload::ObservedPin;

/// The next entry to check, every pin that was created, and the last entry checked on each boot of each machine.
#[derive(Default)]
pub(in crate::invariants) struct PinLifetimes {
    next_index: u64,
    created: BTreeSet<ObservedPin>,
    checked: BTreeMap<(usize, u8), u64>,
}

impl PinLifetimes {
    pub(in crate::invariants) fn check(
        &mut self,
        nodes: &[NodeView],
        applied_log: &AppliedLog,
        namespaces: &NamespaceHistory,
        answered: &[ObservedPin],
    ) -> Result<(), String> {
        for (index, entry) in applied_log.entries_from(GroupId::CONTROL, self.next_index) {
            if index >= namespaces.len() {
                break;
            }
            self.next_index = index + 1;
            self.check_entry(&namespaces.state_before(index, entry), entry)
                .map_err(|what| format!("INV-PIN: entry {index}: {what}: {:?}", entry.applied))?;
        }
        for answer in answered {
            if !self.created.contains(answer) {
                return Err(format!("INV-PIN: a client received a pin that was never created: {answer:?}"));
            }
        }
        nodes.iter().try_for_each(|node| self.compare(node, namespaces))
    }

    fn check_entry(&mut self, before: &NamespaceState, entry: &AppliedEntry) -> Result<(), &'static str> {
        match (entry.body(), entry.outcome()) {
            (Some(Body::PinBlocks(pin)), Some(outcome)) => {
                let exists = before.pins.contains_key(&(pin.namespace_id, pin.pin_id.clone()));
                match outcome {
                    Kind::Pinned(_) if pin.keys.is_empty() && !exists => {
                        Err("a pin was renewed after its end")
                    }
                    Kind::Pinned(pinned) if pinned.expires_at_ms != entry.time_ms() + pin.ttl_ms => {
                        Err("a pin does not last for the requested time")
                    }
                    Kind::Pinned(pinned) => {
                        self.created.insert(ObservedPin {
                            pin_id: pin.pin_id.clone(),
                            expires_at_ms: pinned.expires_at_ms,
                            pinned_bytes: pinned.pinned_bytes,
                        });
                        Ok(())
                    }
                    Kind::Refused(refused) if refused.reason() == RefusalReason::UnknownPin && exists => {
                        Err("a pin was removed before its end")
                    }
                    _ => Ok(()),
                }
            }
            (Some(Body::UnpinBlocks(unpin)), Some(Kind::Done(done))) => {
                let exists = before.pins.contains_key(&(unpin.namespace_id, unpin.pin_id.clone()));
                if exists == done.changed {
                    Ok(())
                } else {
                    Err("the outcome of an unpin does not match the log")
                }
            }
            _ => Ok(()),
        }
    }

    /// Compares the pins on a node with those that follow from the log.
    fn compare(&mut self, node: &NodeView, namespaces: &NamespaceHistory) -> Result<(), String> {
        // The node may answer from a relayed copy of the control state, which is ahead of its own log.
        let applied = node.cluster.control_index();
        let boot = (node.machine.index, node.machine.boot_number());
        let Some(expected) = namespaces.state_after(applied) else { return Ok(()) };
        if self.checked.insert(boot, applied) == Some(applied) {
            return Ok(());
        }
        for namespace in expected.namespaces() {
            let (found, expected) =
                (node.cluster.pins(NamespaceId(namespace)).pins, expected.list_pins(namespace));
            if found != expected {
                let name = &node.machine.name;
                return Err(format!(
                    "INV-PIN: after entry {applied}, {name} has the pins {found:?} of namespace {namespace}, \
                     but the log gives {expected:?}"
                ));
            }
        }
        Ok(())
    }
}
