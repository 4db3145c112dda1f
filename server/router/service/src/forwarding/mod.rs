//! Call forwarding from other nodes to the router.
//!
//! A call is forwarded at most once: a node that receives a forwarded call serves or rejects it. Calls therefore cannot
//! circulate while the nodes disagree about the router.
//!
//! The node that receives a call from a client checks the client's permissions, and charges the call's memory to the client's
//! connection. It then calls the router with its own certificate, and names the client's namespace. This grants nothing more,
//! because the permission for a call depends only on its path, and the response only on the namespace (INV-TENANT). An engine
//! report also depends on its sender's address, and is forwarded in a separate call that only nodes may use.

mod http;
mod service;

use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use bytes::Bytes;
use hearth_cluster::Cluster;
use hearth_proto::limits::{GRPC_MESSAGE_BYTES_MAX, NODE_DOWN_AFTER_MS, PEER_CALL_TIMEOUT};
use hearth_proto::router::router_client::RouterClient;
use hearth_proto::router::{ReportEngineRequest, ReportEngineResponse};
use hearth_proto::router_nodes::ForwardEngineReportRequest;
use hearth_proto::router_nodes::router_nodes_client::RouterNodesClient;
use hearth_proto::{ClusterId, NamespaceId, TraceParent, v1};
use hearth_service_common::grpc::request::{deadline_of, namespace_of};
use hearth_service_common::peers::{open_channel, request_in};
use parking_lot::Mutex;
use tonic::metadata::BinaryMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

pub(crate) use self::http::forward_http;
pub(crate) use self::service::RouterNodesService;
use crate::ingest::Registry;
use crate::json::ErrorResponse;
use crate::node::LocalNode;

/// Longest wait for the router. It is shorter than a takeover, so that a caller does not wait for a router that has
/// been replaced.
pub(crate) const FORWARD_TIMEOUT: Duration = PEER_CALL_TIMEOUT;
/// Header that marks a forwarded gRPC call. Its value is the result of [`scope_of`].
const FORWARDED_HEADER: &str = "hearth-forwarded-bin";

const _: () = assert!(
    FORWARD_TIMEOUT.as_millis() < NODE_DOWN_AFTER_MS as u128,
    "another node takes over when the router is declared down, and a caller must not wait beyond that"
);

/// The node that serves a call.
pub(crate) enum Destination {
    ThisNode,
    Router(Arc<RouterConnection>),
}

/// Connection to the router on another node.
pub(crate) struct RouterConnection {
    cluster: Cluster,
    node: v1::Node,
    channel: Channel,
}

/// Reason why a call does not reach a router. The caller retries: the status is `UNAVAILABLE` or 503.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RouterUnavailable {
    #[error("this node does not belong to a cluster yet; retry later, or use another node")]
    Starting,
    #[error(
        "this node knows no directory node that is up, so it has no router; retry later, or use another node"
    )]
    NoRouter,
    #[error("the call was forwarded to node {name:?}, which is not the router now; retry")]
    NotRouter { name: String },
    #[error(
        "the router on node {name:?} does not respond ({cause}); retry, another node takes over if it has failed"
    )]
    Unanswered { name: String, cause: String },
    #[error("the namespace was deleted during this call")]
    NamespaceDeleted,
}

/// Decides which node serves a call, and owns the connection to the router.
pub(crate) struct Forwarder {
    node: Arc<LocalNode>,
    registry: Arc<Registry>,
    /// The connection over which this node has last forwarded a call.
    connection: Mutex<Option<Arc<RouterConnection>>>,
}

impl Forwarder {
    pub(crate) fn new(node: Arc<LocalNode>, registry: Arc<Registry>) -> Self {
        Self { node, registry, connection: Mutex::default() }
    }

    /// Returns the node that serves a gRPC call: this node, or the router to which the call has to be forwarded. A call that
    /// another node has already forwarded is served here or rejected, so that calls cannot circulate.
    pub(crate) async fn grpc_destination<Q: Sync>(
        &self,
        request: &Request<Q>,
    ) -> Result<Destination, RouterUnavailable> {
        let Some(scope) = request.metadata().get_bin(FORWARDED_HEADER) else {
            return self.destination().await;
        };
        self.accept_forwarded(&scope.to_bytes().unwrap_or_default(), namespace_of(request)).await?;
        Ok(Destination::ThisNode)
    }

    /// Returns the node that serves a client's call: this node if it is the router, or else a connection to the router. If
    /// this node has just become the router, the call first waits until the registered engines are known.
    pub(crate) async fn destination(&self) -> Result<Destination, RouterUnavailable> {
        let cluster = self.node.cluster().ok_or(RouterUnavailable::Starting)?;
        if cluster.is_router() {
            self.registry.finish_takeover().await;
            return Ok(Destination::ThisNode);
        }

        let router = cluster.router().ok_or(RouterUnavailable::NoRouter)?;
        // After a restart, this node's copy of the control state may still name its previous process.
        if router.node_id == cluster.node_id().0 {
            return Err(RouterUnavailable::NoRouter);
        }
        Ok(Destination::Router(self.connection_to(cluster, router)?))
    }

    /// Returns the connection to the router. It replaces the cached one if the router's entry in the cluster has changed.
    fn connection_to(
        &self,
        cluster: &Cluster,
        router: v1::Node,
    ) -> Result<Arc<RouterConnection>, RouterUnavailable> {
        let mut cached = self.connection.lock();
        if let Some(connection) = cached.as_ref()
            && connection.node == router
        {
            return Ok(Arc::clone(connection));
        }
        let connection = Arc::new(RouterConnection::open(cluster, router)?);
        *cached = Some(Arc::clone(&connection));
        Ok(connection)
    }

    /// Checks that this node is the router of the cluster from which a call was forwarded. A node from another cluster may
    /// have taken over the router's address. `namespace` is the one in which this node has authorized the call.
    async fn accept_forwarded(&self, scope: &[u8], namespace: NamespaceId) -> Result<(), RouterUnavailable> {
        let cluster = self.node.cluster().ok_or(RouterUnavailable::Starting)?;
        if scope != scope_of(cluster.cluster_id(), namespace) || !cluster.is_router() {
            return Err(RouterUnavailable::NotRouter { name: cluster.name().to_owned() });
        }
        self.registry.finish_takeover().await;
        Ok(())
    }
}

impl RouterConnection {
    /// Creates a connection that is established by its first call.
    fn open(cluster: &Cluster, node: v1::Node) -> Result<Self, RouterUnavailable> {
        let channel = open_channel(cluster, &node.control_address, FORWARD_TIMEOUT)
            .ok_or(RouterUnavailable::NoRouter)?;
        Ok(Self { cluster: cluster.clone(), node, channel })
    }

    /// Forwards a `Router` service call to the router, and returns the response by the caller's deadline. `call` invokes the
    /// method on the client that it receives.
    pub(crate) async fn forward_grpc<Q, A, F>(
        &self,
        received: Request<Q>,
        call: impl FnOnce(RouterClient<Channel>, Request<Q>) -> F,
    ) -> Result<Response<A>, Status>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        self.forward_call(received, |channel, request| {
            let client = RouterClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX);
            call(client, request)
        })
        .await
    }

    /// Forwards a gRPC call to the router, and returns the router's response by the caller's deadline (INV-DEADLINE). `call`
    /// invokes the method on the channel that it receives. An error from the router is passed on, and any other failure
    /// becomes `UNAVAILABLE`.
    pub(crate) async fn forward_call<Q, A, F>(
        &self,
        received: Request<Q>,
        call: impl FnOnce(Channel, Request<Q>) -> F,
    ) -> Result<Response<A>, Status>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let namespace = namespace_of(&received);
        let (metadata, _, message) = received.into_parts();
        let timeout = deadline_of(&metadata).saturating_duration_since(Instant::now()).min(FORWARD_TIMEOUT);

        let mut request =
            request_in(&self.cluster, namespace, message).ok_or(RouterUnavailable::NamespaceDeleted)?;
        request.set_timeout(timeout);
        request
            .metadata_mut()
            .insert_bin(FORWARDED_HEADER, BinaryMetadataValue::from_bytes(&self.scope(namespace)));
        if let Some(trace) = metadata.get(TraceParent::HEADER) {
            request.metadata_mut().insert(TraceParent::HEADER, trace.clone());
        }

        match tokio::time::timeout(timeout, call(self.channel.clone(), request)).await {
            Ok(Ok(response)) => Ok(Response::new(response.into_inner())),
            Ok(Err(status)) if is_from_router(&status) => Err(Status::new(status.code(), status.message())),
            Ok(Err(status)) => Err(self.unanswered(status.message()).into()),
            Err(elapsed) => Err(self.unanswered(elapsed).into()),
        }
    }

    /// Forwards the report of an engine to the router. Only the status `RESOURCE_EXHAUSTED`, with which the router
    /// refuses more engines, is returned as an error. Any other failure returns `None`, because the engine's next
    /// report replaces this one.
    pub(crate) async fn forward_report(
        &self,
        namespace: NamespaceId,
        report: ReportEngineRequest,
        sender_host: String,
        timeout: Duration,
    ) -> Result<Option<ReportEngineResponse>, Status> {
        let request = ForwardEngineReportRequest {
            cluster_id: self.cluster.cluster_id().0.to_vec().into(),
            namespace_id: namespace.0,
            report: Some(report),
            sender_host,
        };
        let mut client = RouterNodesClient::new(self.channel.clone());
        match tokio::time::timeout(timeout, client.forward_engine_report(request)).await {
            Ok(Ok(response)) => Ok(Some(response.into_inner())),
            Ok(Err(status)) if status.code() == Code::ResourceExhausted => {
                Err(Status::resource_exhausted(status.message()))
            }
            Ok(Err(_)) | Err(_) => Ok(None),
        }
    }

    fn scope(&self, namespace: NamespaceId) -> Bytes {
        scope_of(self.cluster.cluster_id(), namespace)
    }

    /// Returns the error for a call that got no response from this router.
    fn unanswered(&self, cause: impl ToString) -> RouterUnavailable {
        RouterUnavailable::Unanswered { name: self.node.name.clone(), cause: cause.to_string() }
    }
}

/// Returns the value that identifies the cluster and namespace in a call between nodes: the cluster id, followed by the
/// namespace id unless the namespace is the default.
///
/// A node running an earlier build ignores the header that names a namespace. It reads the longer value as another cluster's
/// id, so it refuses a tenant's call instead of executing it in the default namespace (INV-TENANT, INV-WIRE).
pub(crate) fn scope_of(cluster: ClusterId, namespace: NamespaceId) -> Bytes {
    let mut scope = cluster.0.to_vec();
    if namespace != NamespaceId::DEFAULT {
        scope.extend(namespace.0.to_le_bytes());
    }
    scope.into()
}

/// Whether an error status is the router's own response to a call, as opposed to a failure to reach the router. A failed
/// connection gives a status with a source error, a timeout gives `Cancelled`, and a node that is still joining its cluster
/// gives `Unimplemented`.
fn is_from_router(status: &Status) -> bool {
    status.source().is_none() && !matches!(status.code(), Code::Cancelled | Code::Unimplemented)
}

impl From<RouterUnavailable> for Status {
    fn from(error: RouterUnavailable) -> Self {
        Self::unavailable(error.to_string())
    }
}

impl IntoResponse for RouterUnavailable {
    fn into_response(self) -> axum::response::Response {
        (StatusCode::SERVICE_UNAVAILABLE, Json(ErrorResponse { error: self.to_string() })).into_response()
    }
}
