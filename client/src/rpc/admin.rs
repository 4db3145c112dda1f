//! Calls for operators: nodes, versions, namespaces and the cluster policy.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use hearth_proto::limits::GRPC_MESSAGE_BYTES_MAX;
use hearth_proto::v1::admin_client::AdminClient;
use hearth_proto::v1::operate_client::OperateClient;
use hearth_proto::v1::retention_client::RetentionClient;
use hearth_proto::{NodeId, v1};

use super::{CallError, ClusterCaller, Discovery, RetryPolicy, SaltSecret};
use crate::config::ClientConfig;
use crate::error::{DiscoveryError, StatusError};
use crate::health::FailureCause;
use crate::nodes::{ClusterCapacity, ControlPeer, Topology};

/// The condition under which [`Admin::remove_node`] removes a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeRemoval {
    /// The cluster refuses to remove a node that is not drained.
    IfDrained,
    /// The cluster also removes a node that is not drained. Blocks without another replica are lost.
    Forced,
}

/// The operator's calls, from [`Client::admin`](crate::Client::admin).
pub struct Admin {
    config: Arc<ClientConfig>,
    topology: Arc<Topology>,
    discovery: Arc<Discovery>,
    cluster: Arc<ClusterCaller>,
}

impl Admin {
    pub(crate) fn new(
        config: &Arc<ClientConfig>,
        topology: &Arc<Topology>,
        discovery: &Arc<Discovery>,
        cluster: &Arc<ClusterCaller>,
    ) -> Self {
        Self {
            config: Arc::clone(config),
            topology: Arc::clone(topology),
            discovery: Arc::clone(discovery),
            cluster: Arc::clone(cluster),
        }
    }

    /// Lists the cluster's nodes. Any node can respond, within the default deadline.
    ///
    /// # Errors
    /// [`DiscoveryError::Unreachable`] names each node that was tried, and the cause;
    /// [`DiscoveryError::OtherCluster`] and [`DiscoveryError::TwoClusters`] name both clusters.
    pub async fn nodes(&self) -> Result<v1::ListNodesResponse, DiscoveryError> {
        self.discovery.nodes().await
    }

    /// Returns how many bytes of this client's namespace fit into `nodes`, which are from [`Self::nodes`].
    ///
    /// # Errors
    /// [`CallError`] if no node responds.
    pub async fn capacity(&self, nodes: &[v1::Node]) -> Result<ClusterCapacity, CallError> {
        let policy = self.policy().await?.policy.unwrap_or_default();
        let mut specs = self.namespaces().await?.into_iter().filter_map(|namespace| namespace.spec);
        let own_spec = specs.find(|spec| spec.name == self.config.namespace_of_calls()).unwrap_or_default();
        Ok(ClusterCapacity::new(nodes, policy.replicas, &own_spec))
    }

    /// Returns the status of a node from [`Self::nodes`].
    ///
    /// # Errors
    /// [`StatusError`] if the node does not respond within the default deadline, or another node has its address.
    pub async fn node_status(&self, node: &v1::Node) -> Result<v1::ReadStatusResponse, StatusError> {
        let address = &node.control_address;
        let status = self.status(address).await?;
        // The name can be empty, because clusters are compared by their ids.
        if let Err(cause) = self.topology.check_cluster(&status.cluster_id, "") {
            return Err(status_error(address, cause));
        }
        if status.node_id != node.node_id {
            return Err(status_error(address, format!("the address belongs to node {}", status.node_id)));
        }
        Ok(status)
    }

    /// Returns the status of whichever node has this address.
    ///
    /// # Errors
    /// [`StatusError`] if the node does not respond within the default deadline.
    pub async fn status(&self, address: &str) -> Result<v1::ReadStatusResponse, StatusError> {
        let Some(control_peer) = ControlPeer::new(address, self.config.tls.as_ref()) else {
            return Err(status_error(address, "malformed address; write HOST:PORT"));
        };
        let mut service = AdminClient::new(control_peer.channel);
        let call = service.read_status(v1::ReadStatusRequest {});
        match tokio::time::timeout_at(self.config.deadline_after(None).into(), call).await {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) => Err(status_error(address, FailureCause::from_status(&status))),
            Err(_elapsed) => Err(status_error(address, FailureCause::Timeout)),
        }
    }

    /// Lists the pins in the caller's namespace, as known to the responding node.
    ///
    /// # Errors
    /// [`CallError`] if no node responds.
    pub async fn pins(&self, timeout: Option<Duration>) -> Result<v1::ListPinsResponse, CallError> {
        let call = async |channel, request| {
            let mut service = RetentionClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX);
            service.list_pins(request).await
        };
        self.cluster.call_any(v1::ListPinsRequest {}, timeout, RetryPolicy::FewNodes, call).await
    }

    /// Creates or updates a namespace. Returns false if nothing changed.
    ///
    /// # Errors
    /// [`CallError`]; the call is idempotent.
    pub async fn put_namespace(&self, spec: v1::NamespaceSpec) -> Result<bool, CallError> {
        let request = v1::PutNamespaceRequest { spec: Some(spec) };
        let call = async |channel, request| OperateClient::new(channel).put_namespace(request).await;
        let answer = self.cluster.call_any(request, None, RetryPolicy::FewNodes, call).await?;
        Ok(answer.changed)
    }

    /// Deletes a namespace that has no pins, and starts purging its blocks. Returns false if it does not exist.
    ///
    /// # Errors
    /// [`CallError`]; the call is idempotent.
    pub async fn delete_namespace(&self, name: &str) -> Result<bool, CallError> {
        let request = v1::DeleteNamespaceRequest { name: name.to_owned() };
        let call = async |channel, request| OperateClient::new(channel).delete_namespace(request).await;
        let answer = self.cluster.call_any(request, None, RetryPolicy::FewNodes, call).await?;
        Ok(answer.changed)
    }

    /// Orders all nodes to erase a model's or a layout's blocks. [`Self::purges`] shows when they have done so.
    ///
    /// # Errors
    /// [`CallError`]. A repeated call also erases the blocks that were put in between.
    pub async fn start_purge(&self, request: v1::StartPurgeRequest) -> Result<(), CallError> {
        let call = async |channel, request| OperateClient::new(channel).start_purge(request).await;
        self.cluster.call_any(request, None, RetryPolicy::FewNodes, call).await?;
        Ok(())
    }

    /// Lists the purges, the members that have not finished them, and the removed or replaced nodes with unerased drives.
    /// `unerased_node` limits the last list to one node.
    ///
    /// # Errors
    /// [`CallError`], also if the cluster has no leader.
    pub async fn purges(&self, unerased_node: Option<NodeId>) -> Result<v1::ListPurgesResponse, CallError> {
        let request = v1::ListPurgesRequest { unerased_node_id: unerased_node.map_or(0, |node| node.0) };
        let call = async |channel, request| OperateClient::new(channel).list_purges(request).await;
        self.cluster.call_any(request, None, RetryPolicy::FewNodes, call).await
    }

    /// Records that the drives of removed or replaced nodes were destroyed. Returns false if nothing changed.
    ///
    /// # Errors
    /// [`CallError`]; the call is idempotent.
    pub async fn declare_destroyed(&self, request: v1::DeclareDestroyedRequest) -> Result<bool, CallError> {
        let call = async |channel, request| OperateClient::new(channel).declare_destroyed(request).await;
        let answer = self.cluster.call_any(request, None, RetryPolicy::FewNodes, call).await?;
        Ok(answer.changed)
    }

    /// Lists all namespaces and their pinned bytes, as known to the responding node.
    ///
    /// # Errors
    /// [`CallError`] if no node responds.
    pub async fn namespaces(&self) -> Result<Vec<v1::NamespaceUse>, CallError> {
        let request = v1::ListNamespacesRequest {};
        let call = async |channel, request| OperateClient::new(channel).list_namespaces(request).await;
        let answer = self.cluster.call_any(request, None, RetryPolicy::FewNodes, call).await?;
        Ok(answer.namespaces)
    }

    /// Replaces the cluster policy. Returns false if nothing changed.
    ///
    /// # Errors
    /// [`CallError`]; the call is idempotent.
    pub async fn put_policy(&self, policy: v1::ClusterPolicy) -> Result<bool, CallError> {
        let request = v1::PutPolicyRequest { policy: Some(policy) };
        let call = async |channel, request| OperateClient::new(channel).put_policy(request).await;
        let answer = self.cluster.call_any(request, None, RetryPolicy::FewNodes, call).await?;
        Ok(answer.changed)
    }

    /// Returns the cluster policy, as known to the responding node.
    ///
    /// # Errors
    /// [`CallError`] if no node responds.
    pub async fn policy(&self) -> Result<v1::ReadPolicyResponse, CallError> {
        let call = async |channel, request| OperateClient::new(channel).read_policy(request).await;
        self.cluster.call_any(v1::ReadPolicyRequest {}, None, RetryPolicy::FewNodes, call).await
    }

    /// Starts draining a node: its blocks are copied to other nodes. Returns false if the node is already draining.
    ///
    /// # Errors
    /// [`CallError`]; the call is idempotent.
    pub async fn drain_node(&self, node: NodeId) -> Result<bool, CallError> {
        let call = async |channel, request| OperateClient::new(channel).drain_node(request).await;
        let request = v1::DrainNodeRequest { node_id: node.0 };
        let answer = self.cluster.call_any(request, None, RetryPolicy::FewNodes, call).await?;
        Ok(answer.changed)
    }

    /// Cancels a drain. Returns false if the node is not being drained.
    ///
    /// # Errors
    /// [`CallError`]; the call is idempotent.
    pub async fn undrain_node(&self, node: NodeId) -> Result<bool, CallError> {
        let call = async |channel, request| OperateClient::new(channel).undrain_node(request).await;
        let request = v1::UndrainNodeRequest { node_id: node.0 };
        let answer = self.cluster.call_any(request, None, RetryPolicy::FewNodes, call).await?;
        Ok(answer.changed)
    }

    /// Returns drain and repair progress, as known to the responding node.
    ///
    /// # Errors
    /// [`CallError`] if no node responds.
    pub async fn progress(&self) -> Result<v1::ReadProgressResponse, CallError> {
        let call = async |channel, request| OperateClient::new(channel).read_progress(request).await;
        self.cluster.call_any(v1::ReadProgressRequest {}, None, RetryPolicy::FewNodes, call).await
    }

    /// Removes a node from the cluster permanently, and returns whether the call has changed anything. A running node
    /// then erases its drives, which [`Self::purges`] shows.
    ///
    /// # Errors
    /// [`CallError`]; the call is idempotent.
    pub async fn remove_node(&self, node: NodeId, removal: NodeRemoval) -> Result<bool, CallError> {
        let call = async |channel, request| OperateClient::new(channel).remove_node(request).await;
        let request = v1::RemoveNodeRequest { node_id: node.0, force: removal == NodeRemoval::Forced };
        let answer = self.cluster.call_any(request, None, RetryPolicy::FewNodes, call).await?;
        Ok(answer.changed)
    }

    /// Changes the target number of directory nodes, and returns whether it differs from the previous one.
    ///
    /// # Errors
    /// [`CallError`]; a refusal names the fix.
    pub async fn resize_directory(&self, node_count: u32) -> Result<bool, CallError> {
        let request = v1::ResizeDirectoryRequest { nodes: node_count };
        let call = async |channel, request| OperateClient::new(channel).resize_directory(request).await;
        let answer = self.cluster.call_any(request, None, RetryPolicy::FewNodes, call).await?;
        Ok(answer.changed)
    }

    /// Returns the directory nodes and the number of directory groups.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn directory(&self) -> Result<v1::ReadDirectoryResponse, CallError> {
        let call = async |channel, request| OperateClient::new(channel).read_directory(request).await;
        self.cluster.call_any(v1::ReadDirectoryRequest {}, None, RetryPolicy::FewNodes, call).await
    }

    /// Returns the secret that the cluster's gateways share.
    ///
    /// # Errors
    /// [`CallError`]; a refusal names the missing role, or the upgrade that is not finalized.
    pub async fn salt_secret(&self) -> Result<SaltSecret, CallError> {
        let call = async |channel, request| OperateClient::new(channel).read_salt_secret(request).await;
        let request = v1::ReadSaltSecretRequest {};
        let response = self.cluster.call_any(request, None, RetryPolicy::FewNodes, call).await?;
        Ok(SaltSecret::new(&response.secret))
    }

    /// Allows the nodes to write commands up to `version` to the Raft logs, which completes an upgrade. Zero stands for the
    /// newest version that the responding node knows.
    ///
    /// # Errors
    /// [`CallError`]; a refusal names the nodes that do not support the version.
    pub async fn finalize_version(&self, version: u32) -> Result<v1::FinalizeVersionResponse, CallError> {
        let request = v1::FinalizeVersionRequest { version };
        let call = async |channel, request| OperateClient::new(channel).finalize_version(request).await;
        self.cluster.call_any(request, None, RetryPolicy::FewNodes, call).await
    }
}

fn status_error(address: &str, problem: impl Display) -> StatusError {
    StatusError { address: address.to_owned(), problem: problem.to_string() }
}
