//! Client for the KV-aware request router, which knows each worker's cached prefixes and chooses a worker for a request.
//!
//! Every node forwards calls to the router. Nodes are tried in order until one responds. A call never exceeds the caller's
//! timeout (INV-HARMLESS).

mod error;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::limits::GRPC_MESSAGE_BYTES_MAX;
use hearth_proto::router;
use router::router_client::RouterClient;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::config::ClientConfig;
use crate::health::RESPONSE_MS_MIN;
use crate::nodes::TransferLog;
use crate::rpc::{CALL_ATTEMPTS_MAX, CallFailure, ClusterCaller, RetryPolicy};
use crate::trace::{self, with_trace};
pub use error::RouteError;
use error::refusal;

/// Shortest placement timeout that is split across attempts on several nodes. Each attempt then has enough time for its
/// timeout to count against the node. A share of a shorter timeout would often expire before the router can respond.
const SHARED_TIMEOUT_MIN: Duration = Duration::from_millis(RESPONSE_MS_MIN * CALL_ATTEMPTS_MAX as u64);

/// A cluster's request router. Cheap to clone.
///
/// After a [`RouteError`] the caller chooses a worker itself, so that no request depends on a router.
#[derive(Clone)]
pub struct Routing {
    config: Arc<ClientConfig>,
    cluster: Arc<ClusterCaller>,
    transfer_log: Arc<TransferLog>,
}

impl Routing {
    pub(crate) fn new(
        config: &Arc<ClientConfig>,
        cluster: &Arc<ClusterCaller>,
        transfer_log: &Arc<TransferLog>,
    ) -> Self {
        Self {
            config: Arc::clone(config),
            cluster: Arc::clone(cluster),
            transfer_log: Arc::clone(transfer_log),
        }
    }

    /// Returns how many blocks of a chain each worker and each node has.
    ///
    /// # Errors
    /// [`RouteError`], by the deadline.
    pub async fn lookup(
        &self,
        chain: router::Chain,
        timeout: Option<Duration>,
    ) -> Result<router::LookupPrefixResponse, RouteError> {
        let request = router::LookupPrefixRequest { chain: Some(chain) };
        let call = async |channel, request| service(channel).lookup_prefix(request).await;
        self.call_any(request, self.config.deadline_after(timeout), call).await
    }

    /// Chooses a worker for a request.
    ///
    /// A request without an id gets one here, so that an attempt through another node reserves no second worker. A caller
    /// that sets the id itself can complete the request even if no response arrived in time, and thereby release what a
    /// router has reserved. Otherwise the reservation expires.
    ///
    /// # Errors
    /// [`RouteError`], by the deadline: the caller chooses a worker itself.
    pub async fn place(
        &self,
        mut request: router::PlacePromptRequest,
        timeout: Option<Duration>,
    ) -> Result<router::PlacePromptResponse, RouteError> {
        let deadline = self.config.deadline_after(timeout);
        if request.request_id.is_empty() {
            request.request_id = uuid::Uuid::new_v4().simple().to_string();
        }

        // A very short timeout goes entirely to the first node, because a share would expire before the router can respond.
        let is_too_short_to_share = deadline < Instant::now() + SHARED_TIMEOUT_MIN;
        let policy = if is_too_short_to_share { RetryPolicy::LongPoll } else { RetryPolicy::FewNodes };
        let call = async |channel, request| service(channel).place_prompt(request).await;
        let attempts = self.cluster.call_peers(request, deadline, policy, call, stop_at_refusal);
        match with_trace(trace::current_or_new(), attempts).await {
            Ok(answer_or_refusal) => answer_or_refusal,
            Err(failures) => Err(RouteError::Unanswered(failures)),
        }
    }

    /// Reports that a request has finished its prefill or has finished completely, as `stage` states. Returns false if the
    /// router knew that already, or if the request's reservation has expired.
    ///
    /// # Errors
    /// [`RouteError`]; the call is idempotent, and the reservation expires without it.
    pub async fn complete(
        &self,
        request_id: &str,
        stage: router::Stage,
        timeout: Option<Duration>,
    ) -> Result<bool, RouteError> {
        let request =
            router::ReportCompletionRequest { request_id: request_id.to_owned(), stage: stage.into() };
        let call = async |channel, request| service(channel).report_completion(request).await;
        let answer = self.call_any(request, self.config.deadline_after(timeout), call).await?;
        Ok(answer.changed)
    }

    /// Retains, demotes or prefetches a prompt's stored blocks. The call returns before the nodes have done that.
    ///
    /// # Errors
    /// [`RouteError`], by the deadline; the call is idempotent.
    pub async fn hint(
        &self,
        request: router::HintPromptRequest,
        timeout: Option<Duration>,
    ) -> Result<router::HintPromptResponse, RouteError> {
        let call = async |channel, request| service(channel).hint_prompt(request).await;
        self.call_any(request, self.config.deadline_after(timeout), call).await
    }

    /// Reports a worker's measurements and utilization. Duplicate reports are harmless. If `report.transfers` is empty, it is
    /// filled with the block transfers that this client has measured since its last report.
    ///
    /// # Errors
    /// [`RouteError`]; the next report replaces this one.
    pub async fn report(
        &self,
        mut report: router::ReportMeasurementsRequest,
        timeout: Option<Duration>,
    ) -> Result<router::ReportMeasurementsResponse, RouteError> {
        if report.transfers.is_empty() {
            report.transfers = self.transfer_log.take();
        }
        let call = async |channel, request| service(channel).report_measurements(request).await;
        self.call_any(report, self.config.deadline_after(timeout), call).await
    }

    /// Reports the block transfers to this client since the last report, if there were any. `worker` identifies this client's
    /// engine.
    ///
    /// # Errors
    /// As [`Routing::report`]; the measurements are lost.
    pub async fn report_bandwidth(
        &self,
        worker: router::ReportMeasurementsRequest,
        timeout: Option<Duration>,
    ) -> Result<(), RouteError> {
        let transfers = self.transfer_log.take();
        if !transfers.is_empty() {
            self.report(router::ReportMeasurementsRequest { transfers, ..worker }, timeout).await?;
        }
        Ok(())
    }

    /// Returns the reasons why blocks of a chain are missing.
    ///
    /// # Errors
    /// [`RouteError`], by the deadline.
    pub async fn explain(
        &self,
        chain: router::Chain,
        timeout: Option<Duration>,
    ) -> Result<router::ExplainMissResponse, RouteError> {
        let request = router::ExplainMissRequest { chain: Some(chain) };
        let call = async |channel, request| service(channel).explain_miss(request).await;
        self.call_any(request, self.config.deadline_after(timeout), call).await
    }

    /// Sends a request to the router through each node in order, until one returns the router's response or refusal. Fails
    /// with `Unanswered` if the attempts or the time run out.
    async fn call_any<Q: Clone, A>(
        &self,
        request: Q,
        deadline: Instant,
        call: impl AsyncFn(Channel, Request<Q>) -> Result<Response<A>, Status>,
    ) -> Result<A, RouteError> {
        match self.cluster.call_peers(request, deadline, RetryPolicy::FewNodes, call, stop_at_refusal).await {
            Ok(answer_or_refusal) => answer_or_refusal,
            Err(failures) => Err(RouteError::Unanswered(failures)),
        }
    }
}

/// Decides whether a failed call is retried through the next node. A router refusal stops the attempts, because every node
/// forwards to the same router.
fn stop_at_refusal(failure: CallFailure<'_>) -> ControlFlow<RouteError> {
    if let CallFailure::Status(status) = failure
        && let Some(error) = refusal(status)
    {
        return ControlFlow::Break(error);
    }
    ControlFlow::Continue(())
}

fn service(channel: Channel) -> RouterClient<Channel> {
    RouterClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
}
