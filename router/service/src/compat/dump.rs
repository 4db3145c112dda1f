//! The `/dump` route, which returns all blocks of all workers. It serves to compare the state of
//! routers and engines.
//!
//! The response has one JSON line for each worker of a partition. Lines are created one at a time, so memory is
//! limited to the blocks of one worker. A client that reads too slowly is disconnected, because only a few
//! dumps can run at a time.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{Query as Parameters, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use futures::stream::once;
use hearth_proto::Tier;
use hearth_router::catalog::{Partition, WorkerKey};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::error::SendTimeoutError;
use tokio::sync::mpsc::{self, Sender};
use tokio_stream::wrappers::ReceiverStream;
use utoipa::{IntoParams, ToSchema};

use crate::Routing;
use crate::json::ErrorResponse;
use crate::partition_names::model_and_salt;

/// Size of the pieces in which a dump is sent.
const DUMP_CHUNK_BYTES: usize = 1 << 20;
/// Longest time for a client to read one piece.
const DUMP_CHUNK_MS_MAX: u64 = 10_000;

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
        let is = |wanted: &Option<String>, name: &str| wanted.as_deref().is_none_or(|wanted| wanted == name);
        is(&self.model_name, model_and_salt(key).0)
            && is(&self.tenant_id, key.tenant())
            && is(&self.instance_id, worker.instance())
    }
}

/// Handles `/dump`.
pub(super) async fn dump(
    State(routing): State<Routing>,
    Parameters(filter): Parameters<DumpFilter>,
) -> Response {
    dump_response(routing, &filter, Duration::from_millis(DUMP_CHUNK_MS_MAX))
}

/// Starts a dump, whose reader has `piece_timeout` for each piece.
fn dump_response(routing: Routing, filter: &DumpFilter, piece_timeout: Duration) -> Response {
    let Ok(permit) = routing.dump_permits().try_acquire_owned() else {
        let error = "the router has reached its limit of concurrent dumps; retry later".to_owned();
        return (StatusCode::TOO_MANY_REQUESTS, Json(ErrorResponse { error })).into_response();
    };
    let workers = routing.catalog().partitions().into_iter().flat_map(|partition| {
        let worker_keys = partition.workers().into_iter().map(move |worker| (Arc::clone(&partition), worker));
        worker_keys.collect::<Vec<_>>()
    });
    let workers = workers.filter(|(partition, worker)| filter.matches(partition, worker)).collect();
    let (pieces, received) = mpsc::channel(1);
    // A separate task enforces the timeout: the server does not poll the body of a reader that has stopped.
    let writer = tokio::spawn(async move {
        let _permit = permit;
        routing
            .stop()
            .run_until_cancelled(write_lines(workers, &pieces, piece_timeout))
            .await
            .unwrap_or_else(|| Err(io::Error::other("the node is stopping")))
    });
    // After an error, the connection is aborted, so that the client does not take the dump for complete.
    let end = once(writer).filter_map(async |ended| ended.unwrap_or_else(|broken| Err(broken.into())).err());
    let body = ReceiverStream::new(received).map(Ok).chain(end.map(Err::<Bytes, io::Error>));
    ([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(body)).into_response()
}

/// Sends a line for each worker. Ends early if the client disconnects.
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

fn encode_line(partition: &Partition, worker: &WorkerKey) -> io::Result<Vec<u8>> {
    let (model, salt) = model_and_salt(partition.key());
    let held = |tier| partition.held_blocks(worker, tier);
    let mut line = serde_json::to_vec(&WorkerBlocks {
        model_name: model.to_owned(),
        additional_salt: salt.map(str::to_owned),
        tenant_id: partition.key().tenant().to_owned(),
        lora_name: partition.key().lora().map(str::to_owned),
        block_size: partition.key().block_size(),
        instance_id: worker.instance().to_owned(),
        dp_rank: worker.dp_rank(),
        seq_hashes: TierHashes {
            gpu: held(Tier::Gpu),
            cpu: held(Tier::Host),
            disk: held(Tier::Nvme),
            remote: held(Tier::Remote),
        },
    })?;
    line.push(b'\n');
    Ok(line)
}

#[cfg(test)]
mod tests {
    use crate::DUMPS_MAX;
    use axum::body::to_bytes;
    use hearth_router::catalog::PartitionKey;

    use super::*;

    #[tokio::test]
    async fn slow_dump_reader_is_disconnected() {
        let routing = Routing::standalone();
        let partition = PartitionKey::new("m", "t", None, 16).unwrap();
        for rank in 0..9 {
            routing.catalog().register(&partition, &WorkerKey::new("e", rank).unwrap(), 0).unwrap();
        }
        let ask = |piece_timeout_ms| {
            dump_response(routing.clone(), &DumpFilter::default(), Duration::from_millis(piece_timeout_ms))
        };
        let unread: Vec<Response> = (0..DUMPS_MAX).map(|_| ask(100)).collect();
        assert_eq!(ask(100).status(), StatusCode::TOO_MANY_REQUESTS);
        let all = u32::try_from(DUMPS_MAX).unwrap();
        drop(routing.dump_permits().acquire_many_owned(all).await.unwrap());
        let whole = to_bytes(ask(60_000).into_body(), usize::MAX).await.unwrap();
        assert_eq!(whole.iter().filter(|byte| **byte == b'\n').count(), 9);
        for answer in unread {
            let cut = to_bytes(answer.into_body(), usize::MAX).await;
            assert!(cut.is_err(), "a truncated dump ends with an error");
        }
    }
}
