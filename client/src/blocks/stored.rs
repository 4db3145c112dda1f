//! Search for the blocks of a put that are already stored.
//!
//! A lookup names the nodes, and each node confirms its blocks, because the directory may be stale. The put decides
//! what to do with the result.

use std::sync::Arc;
use std::time::Instant;

use hearth_fabric::{BlockBuf, GetItem, Transport};
use hearth_proto::frame::BlockStatus;
use hearth_proto::{BlockKey, Incarnation, Urgency};

use super::lookup::LookupResult;
use crate::health::CallOutcome;
use crate::nodes::{DataPeer, TransferSpec};
use crate::rpc::ClientState;

/// A block that a node has confirmed.
#[derive(Debug, Clone, Copy)]
pub(super) struct StoredBlock {
    /// Position of the node among those that were searched.
    pub(super) peer_index: usize,
    /// Length of the block in bytes.
    pub(super) len: usize,
}

impl ClientState {
    /// Returns for each key of a lookup the first of `peers` that confirms the block by `deadline`.
    pub(super) async fn find_stored(
        &self,
        lookup: &LookupResult,
        peers: &[Arc<DataPeer>],
        deadline: Instant,
    ) -> Vec<Option<StoredBlock>> {
        let keys = lookup.chain.keys();
        let mut found = vec![None; keys.len()];
        for (peer_index, peer) in peers.iter().enumerate() {
            let is_listed = |at: usize| lookup.replicas[at].iter().any(|replica| replica.node == peer.node);
            let positions: Vec<usize> =
                (0..keys.len()).filter(|&at| found[at].is_none() && is_listed(at)).collect();
            if positions.is_empty() || Instant::now() >= deadline || !peer.admits(Instant::now()) {
                continue;
            }
            let listed = positions.iter().map(|&at| keys[at]).collect();
            for (position, len) in positions.into_iter().zip(self.read_lengths(peer, listed, deadline).await)
            {
                found[position] = len.map(|len| StoredBlock { peer_index, len });
            }
        }
        found
    }

    /// Returns the length of each block that a node can read by `deadline`.
    ///
    /// A get with empty buffers transfers no payload. Unlike `Contains`, it reports the lengths and counts as a use of
    /// the blocks, as a put does. It has no trace, because the node would log it as a failed request.
    async fn read_lengths(
        &self,
        peer: &Arc<DataPeer>,
        keys: Vec<BlockKey>,
        deadline: Instant,
    ) -> Vec<Option<usize>> {
        let mut lengths = vec![None; keys.len()];
        let Ok(connection) = peer.connection(&self.config, TransferSpec::default(), deadline).await else {
            return lengths;
        };
        let items = keys.into_iter().map(|key| GetItem { key, buffer: BlockBuf::default() }).collect();
        let (started, mut outcome) = (Instant::now(), CallOutcome::Timeout);
        let mut completions = connection.get(items, Incarnation(0), Urgency::Normal, deadline);
        while let Some(completion) = completions.next().await {
            let Err(status) = completion.result else { continue };
            outcome = outcome.max(CallOutcome::from_status(status));
            if status == BlockStatus::BufferTooSmall
                && let Some(len) = lengths.get_mut(completion.index as usize)
            {
                *len = Some(completion.block_len as usize);
            }
        }
        peer.record_call(connection.endpoint(), outcome, started, deadline);
        lengths
    }
}
