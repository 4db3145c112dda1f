//! Tenancy in the control state: namespaces, pins, the policy and the replicated time.

use hearth_proto::{NamespaceId, limits, v1};
use v1::RefusalReason;
use v1::command::Body;

use super::namespaces::{Namespaces, raise_ids_after_recovery};
use super::pins::Pins;
use super::purges;
use crate::state::outcome::{self, done, refused};
use crate::state::record::{RecordError, RecordKey};

/// Longest time over which a policy may ramp in a node: one day. A policy with a longer time is refused.
const RAMP_MS_MAX: u64 = 24 * 3_600_000;

/// Namespaces and pins. The policy and the replicated time are in the cluster record.
#[derive(Debug, Default)]
pub(crate) struct Tenancy {
    namespaces: Namespaces,
    pins: Pins,
}

impl Tenancy {
    pub(crate) fn namespaces(&self) -> &Namespaces {
        &self.namespaces
    }

    pub(crate) fn pins(&self) -> &Pins {
        &self.pins
    }

    pub(in crate::state) fn pins_mut(&mut self) -> &mut Pins {
        &mut self.pins
    }

    /// Advances the replicated time, never back, and removes expired pins.
    pub(super) fn advance(&mut self, cluster: &mut v1::ClusterRecord, stamp_ms: u64) {
        if stamp_ms > cluster.time_ms {
            cluster.time_ms = stamp_ms;
            self.pins.expire(stamp_ms);
        }
        raise_ids_after_recovery(cluster);
    }

    /// Applies a command that changes a namespace, a pin or the policy, or that only advances the time. Other commands
    /// are refused.
    pub(super) fn apply(&mut self, cluster: &mut v1::ClusterRecord, body: &Body) -> v1::Outcome {
        match body {
            Body::PutNamespace(put) => self.namespaces.put(put, cluster),
            Body::DeleteNamespace(delete) => self.delete_namespace(cluster, NamespaceId(delete.namespace_id)),
            Body::PinBlocks(pin) => {
                let spec = self.namespaces.find(NamespaceId(pin.namespace_id));
                self.pins.pin(cluster.time_ms, pin, spec)
            }
            Body::UnpinBlocks(unpin) => self.pins.unpin(unpin),
            Body::PutPolicy(put) => put_policy(cluster, put),
            // The stamp of the command has advanced the time already.
            Body::AdvanceTime(_) => done(true),
            _ => outcome::wrong_group(),
        }
    }

    /// Deletes a namespace, and orders the nodes to erase its blocks.
    fn delete_namespace(&mut self, cluster: &mut v1::ClusterRecord, id: NamespaceId) -> v1::Outcome {
        let pin_count = self.pins.usage(id).pins;
        let outcome = self.namespaces.delete(id, pin_count);
        let is_deleted = outcome == done(true);
        if is_deleted {
            // A purge without a tag selects the blocks of all deleted namespaces.
            let purge = v1::Purge { subject: "deleted namespaces".into(), ..Default::default() };
            purges::append(cluster, purge);
        }
        outcome
    }

    pub(super) fn read_record(&self, key: &RecordKey, out: &mut Vec<u8>) -> bool {
        match key {
            RecordKey::Namespace(id) => self.namespaces.read_record(*id, out),
            RecordKey::Pin(namespace, id) => self.pins.read_record(*namespace, *id, out),
            _ => false,
        }
    }

    pub(super) fn restore(&mut self, key: RecordKey, value: &[u8]) -> Result<(), RecordError> {
        match key {
            RecordKey::Namespace(id) => self.namespaces.restore(id, value),
            RecordKey::Pin(namespace, id) => self.pins.restore(namespace, id, value),
            _ => Err(RecordError("a directory record in the control group")),
        }
    }

    pub(super) fn record_keys(&self) -> impl Iterator<Item = RecordKey> {
        self.namespaces.record_keys().chain(self.pins.record_keys())
    }
}

/// Replaces the policy of the cluster as a whole.
fn put_policy(cluster: &mut v1::ClusterRecord, put: &v1::PutPolicy) -> v1::Outcome {
    let Some(policy) = put.policy else {
        return refused(RefusalReason::Malformed, "the policy is missing");
    };
    if policy.replicas > limits::REPLICAS_MAX || policy.ramp_ms > RAMP_MS_MAX {
        let detail = format!(
            "a policy has at most {} replicas and a ramp of at most {RAMP_MS_MAX} ms",
            limits::REPLICAS_MAX
        );
        return refused(RefusalReason::Malformed, detail);
    }
    if policy == cluster.policy.unwrap_or_default() {
        return done(false);
    }
    cluster.policy = Some(policy);
    done(true)
}
