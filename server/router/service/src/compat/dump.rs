//! The `/dump` route, which returns all blocks that a namespace's workers hold. It is used to compare router state with
//! engine state.
//!
//! The response has one JSON line per worker and partition. Lines are created one at a time, so memory is limited to one
//! worker's blocks. A client that reads too slowly is disconnected, because only a few dumps can run at a time.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{Query as Parameters, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use futures::StreamExt;
use futures::stream::once;
use hearth_proto::limits::STALL_TIMEOUT;
use hearth_proto::{NamespaceId, Tier};
use hearth_router::catalog::{Catalog, Partition, WorkerKey};
use hearth_service_common::grpc::request::CallerNamespace;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::error::SendTimeoutError;
use tokio::sync::mpsc::{self, Sender};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use utoipa::{IntoParams, ToSchema};

use crate::json::ErrorResponse;
use crate::tenancy::NamespaceBudget;
use crate::tenancy::partition_names::{model_and_salt, served_name};

/// Size of the pieces in which a dump is sent.
const DUMP_CHUNK_BYTES: usize = 1 << 20;
/// Largest number of concurrent dumps.
const DUMPS_MAX: usize = 4;

/// The state that all dumps of a node share.
#[derive(Clone)]
pub(crate) struct Dumps {
    catalog: Arc<Catalog>,
    permits: NamespaceBudget,
    stop: CancellationToken,
}

impl Dumps {
    /// Creates the state for dumping `catalog`. Dumps are aborted when `stop` is cancelled.
    pub(crate) fn new(catalog: Arc<Catalog>, stop: CancellationToken) -> Self {
        Self { catalog, permits: NamespaceBudget::new(DUMPS_MAX), stop }
    }
}

/// Selection of workers. An omitted parameter matches all workers.
#[derive(Debug, Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct DumpFilter {
    model_name: Option<String>,
    /// Name of the tenant. `routing_group` is an alias.
    #[serde(alias = "routing_group")]
    tenant_id: Option<String>,
    instance_id: Option<String>,
}

/// Blocks of one worker in a partition.
#[derive(Serialize, ToSchema)]
pub(crate) struct WorkerBlocks {
    model_name: String,
    additional_salt: Option<String>,
    tenant_id: String,
    lora_name: Option<String>,
    /// Tokens in a block.
    block_size: u32,
    instance_id: String,
    dp_rank: u32,
    seq_hashes: TierHashes,
}

/// Hashes of the blocks in each tier. Each hash covers a block and all blocks before it.
#[derive(Serialize, ToSchema)]
struct TierHashes {
    gpu: Vec<u64>,
    cpu: Vec<u64>,
    disk: Vec<u64>,
    remote: Vec<u64>,
}

impl DumpFilter {
    fn matches(&self, partition: &Partition, worker: &WorkerKey) -> bool {
        let key = partition.key();
        self.model_name.as_deref().is_none_or(|model| model == served_name(key))
            && self.tenant_id.as_deref().is_none_or(|tenant| tenant == key.tenant())
            && self.instance_id.as_deref().is_none_or(|instance| instance == worker.instance())
    }
}

/// Handles `/dump`.
pub(super) async fn dump(
    State(dumps): State<Dumps>,
    Extension(CallerNamespace(namespace)): Extension<CallerNamespace>,
    Parameters(filter): Parameters<DumpFilter>,
) -> Response {
    dump_response(dumps, namespace, &filter, STALL_TIMEOUT)
}

/// Starts a dump, whose reader has `piece_timeout` for each piece. A client that has stopped reading would otherwise keep
/// one of the few permits for dumps.
fn dump_response(
    dumps: Dumps,
    namespace: NamespaceId,
    filter: &DumpFilter,
    piece_timeout: Duration,
) -> Response {
    let Some(permit) = dumps.permits.try_acquire(namespace, 1) else {
        let error = "the router has reached its limit of concurrent dumps; retry later".to_owned();
        return (StatusCode::TOO_MANY_REQUESTS, Json(ErrorResponse { error })).into_response();
    };

    let mut workers = Vec::new();
    let mut partitions = dumps.catalog.partitions();
    partitions.retain(|partition| partition.key().namespace() == namespace);
    for partition in partitions {
        for worker in partition.workers() {
            if filter.matches(&partition, &worker) {
                workers.push((Arc::clone(&partition), worker));
            }
        }
    }

    // A separate task enforces the timeout: the server does not poll the body of a reader that has stopped.
    let (sender, receiver) = mpsc::channel(1);
    let writer = tokio::spawn(async move {
        let _permit = permit;
        let writing = write_lines(workers, &sender, piece_timeout);
        match dumps.stop.run_until_cancelled(writing).await {
            Some(result) => result,
            None => Err(io::Error::other("the node is stopping")),
        }
    });

    // The body ends with the writer's error, if it has one. That aborts the connection, so that the client does not mistake
    // the dump for a complete one.
    let pieces = ReceiverStream::new(receiver).map(Ok::<Bytes, io::Error>);
    let failure = once(writer).filter_map(async |joined| match joined {
        Ok(Ok(())) => None,
        Ok(Err(error)) => Some(error),
        Err(join_error) => Some(join_error.into()),
    });
    let body = pieces.chain(failure.map(Err));
    ([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(body)).into_response()
}

/// Sends each worker's blocks as one JSON line, in chunks of at most `DUMP_CHUNK_BYTES`. Fails if the client takes longer
/// than `piece_timeout` for a chunk. Returns without an error if the client disconnects.
async fn write_lines(
    workers: Vec<(Arc<Partition>, WorkerKey)>,
    pieces: &Sender<Bytes>,
    piece_timeout: Duration,
) -> io::Result<()> {
    for (partition, worker) in workers {
        let line = tokio::task::spawn_blocking(move || encode_line(&partition, &worker)).await??;
        for piece in line.chunks(DUMP_CHUNK_BYTES) {
            // Copy the piece, so that a slow reader does not keep the whole line in memory.
            let piece = Bytes::copy_from_slice(piece);
            match pieces.send_timeout(piece, piece_timeout).await {
                Ok(()) => {}
                Err(SendTimeoutError::Closed(_)) => return Ok(()),
                Err(SendTimeoutError::Timeout(_)) => {
                    return Err(io::Error::other("the client reads the dump too slowly"));
                }
            }
        }
    }
    Ok(())
}

/// Encodes one worker's blocks as a JSON line.
fn encode_line(partition: &Partition, worker: &WorkerKey) -> io::Result<Vec<u8>> {
    let (model, salt) = model_and_salt(partition.key());
    let mut line = serde_json::to_vec(&WorkerBlocks {
        model_name: model.to_owned(),
        additional_salt: salt.map(str::to_owned),
        tenant_id: partition.key().tenant().to_owned(),
        lora_name: partition.key().lora().map(str::to_owned),
        block_size: partition.key().block_size(),
        instance_id: worker.instance().to_owned(),
        dp_rank: worker.dp_rank(),
        seq_hashes: TierHashes {
            gpu: partition.held_blocks(worker, Tier::Gpu),
            cpu: partition.held_blocks(worker, Tier::Host),
            disk: partition.held_blocks(worker, Tier::Nvme),
            remote: partition.held_blocks(worker, Tier::Remote),
        },
    })?;
    line.push(b'\n');
    Ok(line)
}

#[cfg(test)]
mod tests {
    use axum::body::to_bytes;
    use hearth_router::catalog::PartitionKey;

    use super::*;

    #[tokio::test]
    async fn slow_dump_reader_is_disconnected() {
        let dumps = crate::Routing::standalone().dumps;
        let partition = PartitionKey::new("m", "t", None, 16).unwrap();
        for rank in 0..9 {
            dumps.catalog.register(&partition, &WorkerKey::new("e", rank).unwrap(), 0).unwrap();
        }
        let ask = |piece_timeout_ms| {
            dump_response(
                dumps.clone(),
                NamespaceId::DEFAULT,
                &DumpFilter::default(),
                Duration::from_millis(piece_timeout_ms),
            )
        };
        let unread: Vec<Response> = (0..DUMPS_MAX).map(|_| ask(100)).collect();
        assert_eq!(ask(100).status(), StatusCode::TOO_MANY_REQUESTS);
        while !dumps.permits.is_unused() {
            tokio::task::yield_now().await;
        }
        let whole = to_bytes(ask(60_000).into_body(), usize::MAX).await.unwrap();
        assert_eq!(whole.iter().filter(|byte| **byte == b'\n').count(), 9);
        for answer in unread {
            let cut = to_bytes(answer.into_body(), usize::MAX).await;
            assert!(cut.is_err(), "a truncated dump ends with an error");
        }
    }
}
