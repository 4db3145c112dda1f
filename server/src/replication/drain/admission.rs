//! Admission of new blocks. A draining node refuses them while another node can store them. Otherwise, blocks
//! stored after the final check for unreported ones would be lost with the node.

use std::sync::Arc;

use hearth_cluster::Cluster;
use hearth_proto::v1::NodeState;
use tokio::sync::{OwnedRwLockReadGuard, RwLock};

/// Gate through which every put to the store of this node passes.
#[derive(Clone)]
pub(crate) struct PutAdmission {
    cluster: Cluster,
    /// Every put holds a read lock for its duration. Closing the gate takes the write lock, and so waits for
    /// the puts in flight.
    is_open: Arc<RwLock<bool>>,
}

/// Permit of a put in flight.
pub(crate) struct AdmittedPut {
    _guard: OwnedRwLockReadGuard<bool>,
}

impl PutAdmission {
    pub(crate) fn new(cluster: Cluster) -> Self {
        Self { cluster, is_open: Arc::new(RwLock::new(true)) }
    }

    /// Admits a put without waiting. `None` while new blocks are refused.
    pub(crate) fn admit(&self) -> Option<AdmittedPut> {
        if self.cluster.suspension().is_some() {
            return None;
        }
        if let Ok(is_open) = Arc::clone(&self.is_open).try_read_owned()
            && *is_open
        {
            return Some(AdmittedPut { _guard: is_open });
        }
        // The drain may have been cancelled.
        let mut is_open = Arc::clone(&self.is_open).try_write_owned().ok()?;
        *is_open = !self.should_refuse_puts();
        is_open.then(|| AdmittedPut { _guard: is_open.downgrade() })
    }

    /// Closes the gate if this node is draining, according to its copy of the control state. Then all
    /// admitted puts have ended when this returns.
    ///
    /// *Cancel safety*: the gate is unchanged.
    pub(crate) async fn refresh(&self) {
        if *self.is_open.read().await && self.should_refuse_puts() {
            let mut is_open = self.is_open.write().await;
            *is_open = !self.should_refuse_puts();
        }
    }

    fn should_refuse_puts(&self) -> bool {
        self.cluster.node(self.cluster.node_id()).is_some_and(|own| own.state() == NodeState::Draining)
            && self.cluster.nodes().iter().any(|node| node.state() == NodeState::Up)
    }
}
