//! Operator commands of [`TestCluster`]: policies, drains and their progress.

use anyhow::Context;
use hearth_proto::{GroupId, NodeId, v1};
use v1::operate_client::OperateClient;

use crate::cluster::TestCluster;

impl TestCluster {
    /// Sets the cluster policy, such as the replica count.
    ///
    /// # Errors
    /// The policy is refused, or no leader commits it in time.
    pub async fn set_policy(&mut self, policy: v1::ClusterPolicy) -> anyhow::Result<()> {
        let leader = self.wait_leader(GroupId::CONTROL.0).await?;
        self.client(leader).await?.admin().put_policy(policy).await?;
        Ok(())
    }

    /// Starts or cancels the drain of node `index`.
    ///
    /// # Errors
    /// As [`Self::set_policy`] and [`Self::node_id`].
    pub async fn set_draining(&mut self, index: usize, is_draining: bool) -> anyhow::Result<()> {
        let node_id = NodeId(self.node_id(index).await?);
        let leader = self.wait_leader(GroupId::CONTROL.0).await?;
        let client = self.client(leader).await?;
        if is_draining {
            client.admin().drain_node(node_id).await?;
        } else {
            client.admin().undrain_node(node_id).await?;
        }
        Ok(())
    }

    /// Returns the id of node `index`.
    ///
    /// # Errors
    /// The node does not respond, or has no id yet.
    pub async fn node_id(&self, index: usize) -> anyhow::Result<u64> {
        let status = self.status(index).await?;
        let node = status.node.context("the node has no id yet")?;
        Ok(node.node_id)
    }

    /// Returns drain and replication progress according to node `index`.
    ///
    /// # Errors
    /// The node does not respond.
    pub async fn progress(&self, index: usize) -> anyhow::Result<v1::ReadProgressResponse> {
        let address = format!("http://{}", self.nodes[index].control_address());
        let mut service = OperateClient::connect(address).await?;
        Ok(service.read_progress(v1::ReadProgressRequest {}).await?.into_inner())
    }
}
