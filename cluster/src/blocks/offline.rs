//! Replicas on nodes that are down, which explain why a block is missing.

use std::time::Instant;

use hearth_proto::v1::query_directory_request::Query;
use hearth_proto::{BlockKey, Fingerprint, NamespaceId, NodeId, Tier, v1};

use super::lookup::{ReplicaLocation, find_offline_replicas, fingerprints_of};
use super::remote::location_of;
use crate::error::ReadError;
use crate::node::{GroupSet, LocalNode};
use crate::state::command::pack_keys;
use crate::state::{Control, State};

/// A replica on a node that is down, as the node last reported it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OfflineReplica {
    /// The node that is down.
    pub node: NodeId,
    /// The fastest tier on which the node had the block.
    pub tier: Tier,
    /// When the node was declared down, in milliseconds since 1970 by the leader's clock.
    pub since_ms: u64,
}

impl LocalNode {
    pub(crate) async fn offline_replicas(
        &self,
        namespace: NamespaceId,
        key: BlockKey,
        deadline: Instant,
    ) -> Vec<OfflineReplica> {
        // Usually no node is down, and a storage node need not ask.
        if self.read_local_control(Control::has_down_node) != Some(true)
            || self.is_cut_off() && self.is_storage_node()
        {
            return Vec::new();
        }
        let details = self.block_details(namespace, &[key], deadline).await.unwrap_or_default();
        let replicas = details.iter().flat_map(|block| &block.offline).filter_map(location_of);
        let offline = |ReplicaLocation { node, tier, .. }| {
            let since_ms = self.read_local_control(|control| Some(control.node(node)?.changed_at_ms))??;
            Some(OfflineReplica { node, tier, since_ms })
        };
        replicas.filter_map(offline).collect()
    }

    /// The payload length and the offline replicas of each block.
    pub(super) async fn block_details(
        &self,
        namespace: NamespaceId,
        keys: &[BlockKey],
        deadline: Instant,
    ) -> Result<Vec<v1::BlockDetails>, ReadError> {
        match self.local_directory() {
            Some(set) => Ok(self.details_in(set, &fingerprints_of(namespace, keys))),
            None => {
                Ok(self.query_directory(namespace, Query::Details(pack_keys(keys)), deadline).await?.details)
            }
        }
    }

    pub(super) fn details_in(&self, set: &GroupSet, fingerprints: &[Fingerprint]) -> Vec<v1::BlockDetails> {
        let control = self.control_state();
        let details = |name: &Fingerprint| match (&control.state, &set.group_of(name).replicated().state) {
            (State::Control(control), State::Directory(directory)) => v1::BlockDetails {
                payload_len: directory.payload_len(name),
                offline: find_offline_replicas(control, directory, name),
            },
            _ => v1::BlockDetails::default(),
        };
        fingerprints.iter().map(details).collect()
    }
}
