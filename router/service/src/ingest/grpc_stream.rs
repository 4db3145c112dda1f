//! Receiver for the KV events of an engine that sends them over gRPC, in the same batches as over ZMQ.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use hearth_proto::NodeId;
use hearth_proto::router::{EngineWorker, PublishEventsRequest, PublishEventsResponse};
use hearth_router::catalog::{PartitionKey, WorkerKey};
use hearth_router::events::{ClearReason, StreamStats};
use metrics::counter;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status as GrpcStatus;

use super::EngineFeed;
use super::registry::EngineKey;
use super::relay::Relay;
use super::status::SourceStatus;
use super::zmq_subscriber::state_loss;
use crate::Routing;
use crate::error::ApiError;
use crate::partition_names::{model_with_salt, tenant_or_default};

/// Largest number of batches that wait to be applied.
const EVENT_STREAM_BATCHES_MAX: usize = 16;

/// Responses to a stream of batches.
pub(crate) type EventResponses = ReceiverStream<Result<PublishEventsResponse, GrpcStatus>>;

/// Interval at which the relay checks whether other routers lack events.
const RELAY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Task that applies the batches of one stream and acknowledges them.
struct EventStreamReader {
    routing: Routing,
    relay: Relay,
    key: EngineKey,
    feed: EngineFeed,
    status: Arc<SourceStatus>,
    last_seq: Option<u64>,
    stats: StreamStats,
    answers: mpsc::Sender<Result<PublishEventsResponse, GrpcStatus>>,
}

impl Routing {
    /// Answers `PublishEvents`, for a worker or for a router that relays one. The worker belongs to its partition until
    /// the stream ends.
    pub(crate) async fn events(
        &self,
        first: PublishEventsRequest,
        requests: impl Stream<Item = Result<PublishEventsRequest, GrpcStatus>> + Send + Unpin + 'static,
        relayed_by: Option<NodeId>,
    ) -> Result<EventResponses, GrpcStatus> {
        let worker = first.worker.clone().ok_or(ApiError::MissingWorker)?;
        let key = parse_engine_key(&worker)?;
        let (answers, responses) = mpsc::channel(EVENT_STREAM_BATCHES_MAX);
        let (routing, reader_key) = (self.clone(), key.clone());
        let following = self.follow_stream(key, relayed_by, move |feed, status, stop| {
            let relay = Relay::start(routing.clone(), relayed_by, worker, first.seq, &first.batch);
            let threads = routing.threads().clone();
            let reader = EventStreamReader {
                routing,
                relay,
                key: reader_key,
                feed,
                status,
                last_seq: None,
                stats: StreamStats::default(),
                answers,
            };
            threads.spawn(reader.run(first, requests, stop))
        });
        following.await.map_err(ApiError::from)?;
        Ok(ReceiverStream::new(responses))
    }
}

fn parse_engine_key(worker: &EngineWorker) -> Result<EngineKey, ApiError> {
    let model = model_with_salt(&worker.model, &worker.additional_salt);
    let partition =
        PartitionKey::new(&model, tenant_or_default(&worker.tenant), Some(&worker.lora), worker.block_size)?;
    Ok((partition, WorkerKey::new(&worker.instance, worker.dp_rank)?))
}

impl EventStreamReader {
    async fn run(
        mut self,
        first: PublishEventsRequest,
        requests: impl Stream<Item = Result<PublishEventsRequest, GrpcStatus>> + Unpin,
        stop: CancellationToken,
    ) {
        self.status.set_connected();
        let _ = stop.run_until_cancelled(self.process_requests(first, requests)).await;
        let Self { routing, relay, key, feed, status, .. } = self;
        drop(relay);
        routing.remove_feed(feed);
        // If the stream is being stopped, the caller holds the lock of the registry and waits for this task,
        // so it must not wait for the lock.
        let _ = stop.run_until_cancelled(routing.end_stream(&key, &status)).await;
    }

    /// Processes requests until the worker ends the stream or no longer reads responses.
    async fn process_requests(
        &mut self,
        first: PublishEventsRequest,
        mut requests: impl Stream<Item = Result<PublishEventsRequest, GrpcStatus>> + Unpin,
    ) {
        let mut answer = Some(self.process_batch(first.seq, first.batch).await);
        let mut checks = interval(RELAY_CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            if let Some(answer) = answer.take()
                && self.answers.send(Ok(answer)).await.is_err()
            {
                return;
            }
            tokio::select! {
                // An error also ends the stream.
                request = requests.next() => {
                    let Some(Ok(request)) = request else { return };
                    self.relay.forward(request.seq, &request.batch);
                    answer = Some(self.process_batch(request.seq, request.batch).await);
                }
                _ = checks.tick() => {
                    let is_lost = self.relay.refresh_connections();
                    answer = self.last_seq.filter(|_| is_lost).map(|seq| PublishEventsResponse { seq, needs_resync: is_lost });
                }
            }
        }
    }

    async fn process_batch(&mut self, seq: u64, batch: Bytes) -> PublishEventsResponse {
        let now_ms = self.routing.now_ms();
        let is_lost = match self.last_seq {
            Some(last_seq) if seq <= last_seq => {
                self.stats.ignored += 1;
                self.status.update(self.stats, false);
                return PublishEventsResponse { seq: last_seq, needs_resync: false };
            }
            Some(last_seq) => seq > last_seq + 1,
            None => false,
        };
        if is_lost {
            self.clear(ClearReason::Forgotten, now_ms);
        }
        self.last_seq = Some(seq);
        // The first message may only identify the worker.
        if batch.is_empty() {
            return PublishEventsResponse { seq, needs_resync: is_lost };
        }
        let is_read = self.feed.apply(&batch, now_ms).await.inspect_err(|error| {
            tracing::warn!(
                worker = %self.key.1, seq, %error,
                "cannot decode a batch of KV events; discarding the blocks of this worker"
            );
            counter!("hearth_router_invalid_batches_total").increment(1);
        });
        if is_read.is_err() {
            self.clear(ClearReason::Forgotten, now_ms);
        }
        let is_lost = is_lost || is_read.is_err();
        self.stats.applied += u64::from(is_read.is_ok());
        self.stats.losses += u64::from(is_lost);
        self.status.update(self.stats, false);
        PublishEventsResponse { seq, needs_resync: is_lost }
    }

    fn clear(&mut self, reason: ClearReason, now_ms: u64) {
        counter!("hearth_router_workers_cleared_total", "reason" => reason.as_str()).increment(1);
        self.feed.clear(state_loss(reason), now_ms);
    }
}
