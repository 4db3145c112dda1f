//! Client and server for control port probes. Their small messages carry link reports in both directions.

use std::error::Error;
use std::sync::Arc;

use bytes::Bytes;
use hearth_proto::v1::cluster_client::ClusterClient;
use hearth_proto::{NodeId, v1};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::probe::{MESSAGE_BYTES, PortProtocol, ProbeHandshake};
use crate::membership::Registration;
use crate::node::{Links, NodeParts, ReportSource};
use crate::raft::Peers;

/// Sends and receives the calls `ProbeLink`.
#[derive(Debug)]
pub(super) struct ControlPort {
    node: NodeId,
    peers: Peers,
    links: Arc<Links>,
    registration: Arc<Registration>,
}

/// A new connection to the node `target`.
pub(super) struct ControlConnection {
    channel: Channel,
    target: NodeId,
}

impl ControlPort {
    pub(super) fn new(parts: &NodeParts, registration: Arc<Registration>) -> Self {
        Self {
            node: parts.config.node_id,
            peers: parts.peers.clone(),
            links: parts.links.clone(),
            registration,
        }
    }

    /// Returns the probe padding, or this node's report in exchange for the caller's.
    pub(super) fn respond(&self, request: v1::ProbeLinkRequest) -> Result<v1::ProbeLinkResponse, Status> {
        if request.target_id != self.node.0 {
            return Err(Status::failed_precondition("this is another node"));
        }
        if request.padding.len() > MESSAGE_BYTES[MESSAGE_BYTES.len() - 1] {
            return Err(Status::invalid_argument("the probe is too large"));
        }
        let Some(report) = request.report else {
            return Ok(v1::ProbeLinkResponse { report: None, padding: request.padding });
        };
        self.links.record_report(report, ReportSource::Request);
        Ok(v1::ProbeLinkResponse { report: Some(self.own_report()), padding: Bytes::new() })
    }

    async fn exchange_reports(&self, channel: Channel, target: NodeId) -> Result<(), Status> {
        let request = v1::ProbeLinkRequest { report: Some(self.own_report()), ..self.request(target) };
        let response = ClusterClient::new(channel).probe_link(request).await?.into_inner();
        if let Some(report) = response.report {
            self.links.record_report(v1::LinkReport { node_id: target.0, ..report }, ReportSource::Response);
        }
        Ok(())
    }

    fn own_report(&self) -> v1::LinkReport {
        self.links.report(self.registration.incarnation())
    }

    fn request(&self, target: NodeId) -> v1::ProbeLinkRequest {
        v1::ProbeLinkRequest { epoch: self.peers.epoch_bytes(), target_id: target.0, ..Default::default() }
    }
}

impl PortProtocol for ControlPort {
    type Connection = ControlConnection;

    async fn connect(&self, node: &v1::NodeRecord) -> ProbeHandshake<ControlConnection> {
        let target = NodeId(node.node_id);
        let Some(channel) = self.peers.connect_anew(target).await else { return ProbeHandshake::Failed };
        match self.exchange_reports(channel.clone(), target).await {
            Ok(()) => ProbeHandshake::Connected(ControlConnection { channel, target }),
            Err(status) if is_unknown_call(&status) => ProbeHandshake::Unsupported,
            Err(_) => ProbeHandshake::Failed,
        }
    }

    async fn send(&self, connection: &mut ControlConnection, size_bytes: usize) -> bool {
        let request =
            v1::ProbeLinkRequest { padding: vec![0; size_bytes].into(), ..self.request(connection.target) };
        ClusterClient::new(connection.channel.clone()).probe_link(request).await.is_ok()
    }

    async fn refresh(&self, connection: &mut ControlConnection) -> bool {
        self.exchange_reports(connection.channel.clone(), connection.target).await.is_ok()
    }

    async fn responds_on_old_connection(&self, node: &v1::NodeRecord) -> bool {
        let target = NodeId(node.node_id);
        let Some(channel) = self.peers.existing_channel(target) else { return false };
        self.exchange_reports(channel, target).await.is_ok()
    }
}

/// Whether a node has refused a call because its version does not have it. Errors of the connection have a source.
fn is_unknown_call(status: &Status) -> bool {
    status.source().is_none() && matches!(status.code(), Code::Unimplemented | Code::PermissionDenied)
}
