//! Sends the names of blocks to nodes, which need them to publish KV events: an event identifies a block by
//! the engine's hash and tokens, which a node cannot derive from the block's key.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_proto::v1;
use hearth_proto::v1::events_client::EventsClient;

use super::ClientState;
use crate::nodes::ControlPeer;

/// Maximum number of nodes to which an engine sends block names. The engine's own node comes first.
const KV_EVENT_NODES_MAX: usize = 16;
/// How long an engine sends no names to a node that publishes nothing.
const KV_EVENTS_DISABLED_PAUSE_MS: u64 = 300_000;
/// How long an engine sends no names to a node that did not respond.
const KV_EVENTS_FAILED_PAUSE_MS: u64 = 5_000;
/// Size of the blocks in one request. Nodes accept requests of 2 MiB.
const NAMES_BYTES_MAX: usize = 1 << 20;

const _: () = assert!(KV_EVENTS_FAILED_PAUSE_MS < KV_EVENTS_DISABLED_PAUSE_MS);

impl ClientState {
    pub(crate) fn needs_block_names(&self) -> bool {
        let now = Instant::now();
        self.name_targets().any(|control_peer| self.accepts_names(&control_peer, now))
    }

    pub(crate) async fn name_blocks(
        self: &Arc<Self>,
        names: v1::NameBlocksRequest,
        timeout: Option<Duration>,
    ) {
        self.refresh_nodes_if_old();
        let (now, deadline) = (Instant::now(), self.deadline(timeout));
        let requests = &split(names);
        let calls = self.name_targets().filter(|control_peer| self.accepts_names(control_peer, now)).map(|control_peer| {
            async move {
                let mut service = EventsClient::new(control_peer.channel.clone());
                // One request follows the other, because a parent must arrive before its children.
                let publishes = async {
                    for request in requests {
                        if !service.name_blocks(request.clone()).await?.get_ref().publishes {
                            return Ok(false);
                        }
                    }
                    Ok::<_, tonic::Status>(true)
                };
                let pause_ms = match tokio::time::timeout_at(deadline.into(), publishes).await {
                    Ok(Ok(true)) => return,
                    Ok(Ok(false)) => KV_EVENTS_DISABLED_PAUSE_MS,
                    Ok(Err(status)) => {
                        tracing::debug!(address = control_peer.address, %status, "a node rejected block names");
                        KV_EVENTS_FAILED_PAUSE_MS
                    }
                    Err(_) => KV_EVENTS_FAILED_PAUSE_MS,
                };
                self.name_pauses.pause(&control_peer.address, pause_ms);
            }
        });
        join_all(calls).await;
    }

    fn name_targets(&self) -> impl Iterator<Item = Arc<ControlPeer>> {
        self.topology.control_peers().into_iter().take(KV_EVENT_NODES_MAX)
    }

    fn accepts_names(&self, control_peer: &ControlPeer, now: Instant) -> bool {
        self.name_pauses.paused_until(&control_peer.address).is_none_or(|until| until <= now)
    }
}

/// Divides the names into requests that nodes accept.
fn split(mut names: v1::NameBlocksRequest) -> Vec<v1::NameBlocksRequest> {
    let blocks = std::mem::take(&mut names.blocks);
    let (mut requests, mut request, mut request_bytes) = (Vec::new(), names.clone(), 0);
    for block in blocks {
        // An upper bound of the encoded length: a token has up to 5 bytes, and hashes, tags and lengths less than 64.
        let keys_bytes: usize = block.keys.iter().map(|key| key.len() + 2).sum();
        let inner_bytes: usize = block.inner_blocks.iter().map(|inner| 16 + inner.extra_keys.len()).sum();
        let bytes = 64 + 5 * block.token_ids.len() + block.extra_keys.len() + keys_bytes + inner_bytes;
        if request_bytes > 0 && request_bytes + bytes > NAMES_BYTES_MAX {
            requests.push(std::mem::replace(&mut request, names.clone()));
            request_bytes = 0;
        }
        request_bytes += bytes;
        request.blocks.push(block);
    }
    requests.push(request);
    requests
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_of_a_long_prefix_are_split_in_their_order() {
        let block = |hash| v1::BlockName { hash, token_ids: vec![u32::MAX; 256], ..Default::default() };
        let blocks: Vec<_> = (0..4_096).map(block).collect();
        let requests =
            split(v1::NameBlocksRequest { model: "m".into(), blocks: blocks.clone(), ..Default::default() });
        for request in &requests {
            assert!(request.model == "m" && request.blocks.len() * 256 * 5 <= NAMES_BYTES_MAX);
        }
        assert!(requests.into_iter().flat_map(|request| request.blocks).eq(blocks));
    }
}
