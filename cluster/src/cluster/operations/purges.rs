//! Purge methods of [`Cluster`]: operator requests, the blocks that they select, and progress reports from nodes.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use hearth_proto::v1::command::Body;
use hearth_proto::{BlockId, GroupId, NamespaceId, NodeId, v1};

use crate::blocks::{EpochlessLayouts, PurgePlan};
use crate::cluster::Cluster;
use crate::error::{CommandError, OperateError, ProposeError};
use crate::state::{PurgeEpochs, command};

impl Cluster {
    /// Commits a request to erase the selected blocks. Each node erases its blocks later, and [`Self::purges`] shows which
    /// nodes have not finished.
    ///
    /// # Errors
    /// [`CommandError`]. A repeated call also erases the blocks that were put in between.
    pub async fn start_purge(&self, purge: v1::Purge, deadline: Instant) -> Result<(), CommandError> {
        self.0.node.proposer.change_control(Body::StartPurge(purge), deadline).await?;
        Ok(())
    }

    /// Reports that this node has finished all purges up to `purge_id`. `removed` has the number of blocks that each
    /// purge has erased.
    ///
    /// # Errors
    /// [`CommandError`]. The call may be repeated.
    pub async fn report_purges(
        &self,
        purge_id: u64,
        removed: Vec<v1::Purge>,
        deadline: Instant,
    ) -> Result<(), CommandError> {
        let report = v1::ReportPurges { node_id: self.node_id().0, purge_id, removed };
        self.0.node.proposer.change_control(Body::ReportPurges(report), deadline).await?;
        Ok(())
    }

    /// The purges whose id is greater than `after_id`, according to the local control state; `None` if there are none.
    pub fn purge_plan(&self, after_id: u64) -> Option<PurgePlan> {
        self.0.purges.plan(after_id)
    }

    /// All purges, the members that have not finished them, and the removed or replaced nodes with unerased drives, according
    /// to the local control state. `unerased_node` limits the last list to one node.
    pub fn purges(&self, unerased_node: Option<NodeId>) -> v1::ListPurgesResponse {
        self.0.purges.list(unerased_node)
    }

    /// Whether the finalized version allows [`Self::report_drives`], according to the local control state.
    pub fn accepts_drive_reports(&self) -> bool {
        self.0.node.control.read().finalized_version() >= command::SECOND_VERSION
    }

    /// Reports that this node has drives that the nodes with `former_uuids` used before. `are_erased` states that this node
    /// has overwritten all blocks after its removal.
    ///
    /// # Errors
    /// [`ProposeError`]. The call is refused until the upgrade from 0.1.0 is finalized. It may be repeated.
    pub async fn report_drives(
        &self,
        former_uuids: &[[u8; 16]],
        are_erased: bool,
        deadline: Instant,
    ) -> Result<(), ProposeError> {
        let former_uuids = former_uuids.iter().map(|uuid| Bytes::copy_from_slice(uuid)).collect();
        let report = v1::ReportDrives { node_id: self.node_id().0, former_uuids, are_erased };
        // A removed node may no longer receive the log, so the call does not wait until this node has applied the command.
        self.0
            .node
            .proposer
            .propose(GroupId::CONTROL, command::new(Body::ReportDrives(report)), deadline)
            .await?;
        Ok(())
    }

    /// Records that the drives of removed or replaced nodes were destroyed. Returns whether anything changed.
    ///
    /// # Errors
    /// [`OperateError`]. The call is refused for a member, and until the upgrade from 0.1.0 is finalized. It may be
    /// repeated.
    pub async fn declare_destroyed(
        &self,
        declare: v1::DeclareDestroyed,
        deadline: Instant,
    ) -> Result<bool, OperateError> {
        self.0.node.proposer.operate(Body::DeclareDestroyed(declare), deadline).await
    }

    /// Records that the node's store has removed the blocks selected by all purges up to and including `purge_id`.
    /// [`Self::awaits_removal`] and [`Self::may_copy`] no longer consider these purges.
    pub fn record_removal(&self, purge_id: u64) {
        self.0.purges.record_removal(purge_id);
    }

    /// Whether the block is selected by a purge that is newer than the last one passed to [`Self::record_removal`].
    pub fn awaits_removal(&self, id: &BlockId) -> bool {
        self.0.purges.awaits_removal(id)
    }

    /// Whether an engine computed this block before its model was purged, according to the local control state. Such a block
    /// is never stored or served again (INV-REVOKE).
    pub fn is_revoked(&self, id: &BlockId) -> bool {
        self.0.purges.is_revoked(id)
    }

    /// Whether this node knows all purges from before it started. Until then, any engine block may have been revoked, and
    /// must not be served (INV-REVOKE).
    pub fn knows_earlier_purges(&self) -> bool {
        self.0.purges.has_caught_up()
    }

    /// Adds the registered layouts whose keys have no epoch to `known`, and returns the result. From now on, model purges
    /// also select blocks in these layouts.
    pub fn extend_epochless_layouts(&self, known: EpochlessLayouts) -> Arc<EpochlessLayouts> {
        self.0.purges.extend_epochless(known)
    }

    /// A namespace's purge epochs, according to the local control state.
    pub fn purge_epochs(&self, namespace: NamespaceId) -> Arc<PurgeEpochs> {
        self.0.purges.epochs(namespace)
    }

    /// Whether this node may send a block to another node. It may not if the block [awaits its
    /// removal](Self::awaits_removal), or if the node may have missed a purge.
    pub fn may_copy(&self, id: &BlockId) -> bool {
        self.0.purges.may_copy(id)
    }
}
