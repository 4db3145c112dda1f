//! Admission of new blocks. A draining node refuses them while another node can store them. Otherwise, blocks
//! stored after the final check for unreported ones would be lost with the node.

use std::sync::Arc;

use hearth_cluster::Cluster;
use hearth_proto::v1::NodeState;
use tokio::sync::{OwnedRwLockReadGuard, RwLock};

/// Gate through which every put to the store of this node passes.
#[derive(Clone)]
pub struct PutAdmission {
    cluster: Cluster,
    /// Every put holds a read lock for its duration. Closing the gate takes the write lock, and so waits for
    /// the puts in flight.
    is_open: Arc<RwLock<bool>>,
}

/// Permit of a put in flight.
pub struct AdmittedPut {
    _guard: OwnedRwLockReadGuard<bool>,
}

impl PutAdmission {
    /// Creates an open gate.
    pub fn new(cluster: Cluster) -> Self {
        Self { cluster, is_open: Arc::new(RwLock::new(true)) }
    }

    /// Returns the permit that a put holds until it completes, without waiting. Returns `None` while new blocks are refused:
    /// after [`Self::refresh`] has closed the gate for a drain, or while the cluster is suspended. If the drain has been
    /// cancelled since, this reopens the gate.
    pub fn admit(&self) -> Option<AdmittedPut> {
        if self.cluster.suspension().is_some() {
            return None;
        }

        // The put keeps the read lock, so that closing the gate waits for the put to complete.
        if let Ok(is_open) = Arc::clone(&self.is_open).try_read_owned()
            && *is_open
        {
            return Some(AdmittedPut { _guard: is_open });
        }

        // The gate is closed or about to close, but the drain may have been cancelled since.
        let mut is_open = Arc::clone(&self.is_open).try_write_owned().ok()?;
        *is_open = !self.should_refuse_puts();
        if !*is_open {
            return None;
        }
        Some(AdmittedPut { _guard: is_open.downgrade() })
    }

    /// Closes the gate if this node is draining, according to its copy of the control state. Closing waits until all admitted
    /// puts have completed.
    ///
    /// *Cancel safety*: the gate is unchanged.
    pub async fn refresh(&self) {
        let was_open = *self.is_open.read().await;
        if !was_open || !self.should_refuse_puts() {
            return;
        }
        let mut is_open = self.is_open.write().await;
        // The drain may have been cancelled during the wait for the puts in flight.
        *is_open = !self.should_refuse_puts();
    }

    /// Whether this node is draining, and another node can store new blocks instead.
    fn should_refuse_puts(&self) -> bool {
        let local_node = self.cluster.node(self.cluster.node_id());
        let is_draining = local_node.is_some_and(|node| node.state() == NodeState::Draining);
        is_draining && self.cluster.nodes().iter().any(|node| node.state() == NodeState::Up && !node.is_cold)
    }
}
