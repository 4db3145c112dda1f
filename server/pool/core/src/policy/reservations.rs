//! Put reservations: the space that a node has promised to puts whose blocks have not arrived yet.

use std::collections::BTreeMap;
use std::time::Duration;

use hearth_proto::NamespaceId;

/// Seconds after which a put that has not arrived loses its space, because its client may have exited.
const LIFETIME_SECONDS: u64 = 5;

/// The reserved payload bytes, by the second of their reservation and their namespace.
#[derive(Debug, Default)]
pub(super) struct PutReservations {
    bytes: BTreeMap<(u64, NamespaceId), u64>,
}

impl PutReservations {
    pub(super) fn add(&mut self, namespace: NamespaceId, bytes: u64, now: Duration) {
        let reserved = self.bytes.entry((now.as_secs(), namespace)).or_default();
        *reserved = reserved.saturating_add(bytes);
    }

    /// Releases the reservations for `arrived_bytes`, and those that have expired.
    pub(super) fn release(&mut self, mut arrived_bytes: u64, now: Duration) {
        // The newest go first. Otherwise the bytes of an abandoned put would pass on to later puts, and never expire.
        for reserved in self.bytes.values_mut().rev() {
            let released = arrived_bytes.min(*reserved);
            *reserved -= released;
            arrived_bytes -= released;
        }
        self.bytes.retain(|(second, _), bytes| *bytes > 0 && now.as_secs() <= second + LIFETIME_SECONDS);
    }

    /// Returns the bytes that a further put of `namespace` has to leave free. Other namespaces count with at most
    /// `others_bytes_max`, because their clients can announce any puts without sending them (INV-TENANT).
    pub(super) fn bytes_for(&self, namespace: NamespaceId, others_bytes_max: u64) -> u64 {
        let mut own_bytes: u64 = 0;
        let mut others_bytes: u64 = 0;
        for (&(_, owner), &bytes) in &self.bytes {
            if owner == namespace {
                own_bytes = own_bytes.saturating_add(bytes);
            } else {
                others_bytes = others_bytes.saturating_add(bytes);
            }
        }
        own_bytes.saturating_add(others_bytes.min(others_bytes_max))
    }
}
