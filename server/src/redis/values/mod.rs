//! Map from Redis keys to values, stored as blocks of the cluster.
//!
//! A value is an ordinary block of the default namespace, so it is evicted, replicated and found like
//! any other. A domain-separated digest of the key names it, so the name never collides with that of
//! an engine's block.
//!
//! Blocks are immutable. To replace a value, the node removes the old block from all nodes that are known to
//! hold it, and then puts the new one.

mod remote;

use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_cluster::Cluster;
use hearth_fabric::{BlockBuf, BlockStatus};
use hearth_proto::limits::BLOCK_BYTES_MAX;
use hearth_proto::{AckLevel, BlockId, BlockKey, NamespaceId};
use hearth_server_common::metrics::latency::LatencyTimer;
use hearth_server_common::{BudgetPermit, MemoryBudget};
use hearth_store::{
    BlockMetadata, GetOutcome, Lease, PutError, PutMeta, PutOutcome, ReserveError, SlotMut, Store, StoreStats,
};
use tokio::sync::Mutex;

use self::remote::{RemoteValues, UnconfirmedRemoval};
use super::limits::{ARENA_DIVISOR, REMOTE_VALUE_BYTES_MAX};
use crate::replication::drain::PutAdmission;
use crate::telemetry::metrics::transfers::{GET_MISSES, PUT_FAILURES, TransferMetrics};

/// Returns the block key for a Redis key.
///
/// Hashes a Redis key to a block key. The digest has its own context string, so the result cannot collide with the keys
/// of engines, which derive from prefix hashes and layouts.
pub(super) fn block_key(key: &[u8]) -> BlockKey {
    BlockKey(blake3::derive_key("hearth.v1 value of a Redis key", key))
}

/// Access to all values of the cluster through this node.
pub(crate) struct Values {
    store: Store,
    admission: PutAdmission,
    cluster: Cluster,
    announce_timeout: Duration,
    remote: RemoteValues,
    /// Arena bytes of values that clients are reading.
    send_budget: MemoryBudget,
    /// Memory for values that arrive from other nodes.
    remote_budget: MemoryBudget,
    /// Each connection that waits for one of these budgets holds a clone.
    waiters: Arc<()>,
    /// Longest time for one command. A value that is not found in this time is a miss.
    timeout: Duration,
    metrics: TransferMetrics,
}

/// The place of one connection in the queues of the budgets. Its lookups wait one at a time, so that a long pipeline delays
/// other connections by one value only.
#[derive(Default)]
pub(super) struct BudgetTurn(Mutex<()>);

/// A value that is being sent to a client.
pub(super) struct Value {
    bytes: ValueBytes,
    _permit: BudgetPermit,
    /// Absent for a value from another node, which measures the get.
    _timer: Option<LatencyTimer>,
}

enum ValueBytes {
    Local(Lease),
    Remote(BlockBuf),
}

/// Buffer in the arena for a value that a client sends.
pub(super) struct ValueBuffer {
    slot: SlotMut,
    started_at: Instant,
}

/// Condition of a SET command.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum SetCondition {
    #[default]
    Always,
    /// Only if the key has no value (NX).
    Absent,
    /// Only if the key has a value (XX).
    Present,
}

/// Reason why a SET or DEL command failed. The message is the reply to the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum ValueError {
    #[error("OOM no memory became free in time, so nothing was stored; retry later")]
    Full,
    #[error("OOM this node is being drained and accepts no new values; write to another node")]
    Drained,
    #[error("ERR a value must have 1 to {BLOCK_BYTES_MAX} bytes")]
    InvalidLength,
    #[error("ERR a node that may hold an older value of this key does not answer; retry later")]
    UnconfirmedRemoval,
    #[error("ERR a concurrent command stored another value for this key")]
    Conflict,
    #[error("ERR this node is shutting down; use another node")]
    Closed,
    #[error("ERR the block store failed or did not finish in time; see the log of this node")]
    Failed,
}

impl Values {
    pub(crate) fn new(
        store: Store,
        admission: PutAdmission,
        cluster: Cluster,
        announce_timeout: Duration,
        timeout: Duration,
    ) -> Self {
        let share = store.stats().host_capacity_bytes / ARENA_DIVISOR;
        let share = usize::try_from(share).unwrap_or(usize::MAX);
        Self {
            send_budget: MemoryBudget::new(share),
            remote_budget: MemoryBudget::new(REMOTE_VALUE_BYTES_MAX),
            waiters: Arc::default(),
            remote: RemoteValues::new(cluster.clone()),
            store,
            admission,
            cluster,
            announce_timeout,
            timeout,
            metrics: TransferMetrics::new("resp"),
        }
    }

    /// Returns the memory budgets, with their names in metrics.
    pub(crate) fn budgets(&self) -> [(&'static str, MemoryBudget); 2] {
        [("redis_replies", self.send_budget.clone()), ("redis_remote_values", self.remote_budget.clone())]
    }

    /// Returns the deadline of a command that starts now.
    pub(super) fn deadline(&self) -> Instant {
        Instant::now() + self.timeout
    }

    /// Returns the counters of this node's store.
    pub(super) fn stats(&self) -> StoreStats {
        self.store.stats()
    }

    /// Returns a value from this node's memory without waiting. `None` does not exclude that the value
    /// exists elsewhere.
    pub(super) fn get_from_memory(&self, key: BlockKey) -> Option<Value> {
        let lease = self.store.get_host(&block_id(key))?;
        let permit = self.send_budget.try_acquire(lease.len())?;
        Some(self.build_value(ValueBytes::Local(lease), permit, Instant::now()))
    }

    /// Returns a value from any tier or node. `None` if there is none, or if it does not arrive
    /// by the deadline.
    pub(super) async fn get(&self, key: BlockKey, turn: &BudgetTurn, deadline: Instant) -> Option<Value> {
        let (id, started_at) = (block_id(key), Instant::now());
        if let Some(BlockMetadata { payload_len, .. }) = self.store.metadata(&id) {
            let permit = self.acquire(&self.send_budget, payload_len as usize, turn, deadline).await?;
            if let Ok(GetOutcome::Hit(lease)) = self.store.get(&id, deadline).await
                && lease.len() <= payload_len as usize
            {
                return Some(self.build_value(ValueBytes::Local(lease), permit, started_at));
            }
        }
        let replicas = self.remote.replicas(key, deadline).await.unwrap_or_default();
        if replicas.is_empty() {
            GET_MISSES.record(BlockStatus::Miss);
            return None;
        }
        let mut permit = self.acquire(&self.remote_budget, BLOCK_BYTES_MAX, turn, deadline).await?;
        let buffer = self.remote.get(key, &replicas, deadline).await?;
        permit.shrink(buffer.len());
        Some(self.build_value(ValueBytes::Remote(buffer), permit, started_at))
    }

    async fn acquire(
        &self,
        budget: &MemoryBudget,
        bytes: usize,
        turn: &BudgetTurn,
        deadline: Instant,
    ) -> Option<BudgetPermit> {
        if let Some(permit) = budget.try_acquire(bytes) {
            return Some(permit);
        }
        // The lookup that has the turn began earlier, so its deadline limits this wait.
        let _waiting = (turn.0.lock().await, Arc::clone(&self.waiters));
        budget.acquire(bytes, deadline).await
    }

    /// Returns whether any connection other than the owner of `turn` waits for memory.
    pub(super) fn has_other_waiters(&self, turn: &BudgetTurn) -> bool {
        Arc::strong_count(&self.waiters) - 1 > usize::from(turn.0.try_lock().is_err())
    }

    fn build_value(&self, bytes: ValueBytes, permit: BudgetPermit, started_at: Instant) -> Value {
        let timer = match &bytes {
            ValueBytes::Local(lease) => Some(self.metrics.time_get(lease.tier(), started_at)),
            ValueBytes::Remote(_) => None,
        };
        let value = Value { bytes, _permit: permit, _timer: timer };
        self.metrics.count_get(value.as_ref().len());
        value
    }

    /// Returns the length of a value, or 0 if there is none. A value on another node is transferred
    /// to determine it.
    pub(super) async fn len(&self, key: BlockKey, turn: &BudgetTurn, deadline: Instant) -> usize {
        match self.store.metadata(&block_id(key)) {
            Some(metadata) => metadata.payload_len as usize,
            None => self.get(key, turn, deadline).await.map_or(0, |value| value.as_ref().len()),
        }
    }

    pub(super) async fn contains(&self, key: BlockKey, deadline: Instant) -> bool {
        self.store.contains(&block_id(key)).any() || self.remote.contains(key, deadline).await
    }

    /// Reserves a buffer for a value of `len` bytes.
    pub(super) async fn reserve(&self, len: usize, deadline: Instant) -> Result<ValueBuffer, ValueError> {
        if !(1..=BLOCK_BYTES_MAX).contains(&len) {
            return Err(ValueError::InvalidLength);
        }
        let started_at = Instant::now();
        let slot = self.store.reserve(len, deadline).await.map_err(|error| match error {
            ReserveError::Deadline => {
                PUT_FAILURES.record(BlockStatus::Full);
                ValueError::Full
            }
            ReserveError::Closed => ValueError::Closed,
            _ => ValueError::InvalidLength,
        })?;
        Ok(ValueBuffer { slot, started_at })
    }

    /// Stores a value and replaces the previous one. Returns false if the condition is not met. Other nodes
    /// find the value once it is [announced](Self::announce). After `duration_ms` it is evicted before others.
    pub(super) async fn set(
        &self,
        key: BlockKey,
        buffer: ValueBuffer,
        condition: SetCondition,
        duration_ms: Option<u64>,
        deadline: Instant,
    ) -> Result<bool, ValueError> {
        // A draining node must refuse the value before the old one is removed.
        let _admitted = self.admission.admit().ok_or(ValueError::Drained)?;
        let wanted = match condition {
            SetCondition::Always => None,
            SetCondition::Absent => Some(false),
            SetCondition::Present => Some(true),
        };
        if let Some(wanted) = wanted
            && self.contains(key, deadline).await != wanted
        {
            return Ok(false);
        }
        let ValueBuffer { slot, started_at } = buffer;
        let (id, crc32) = (block_id(key), crc32fast::hash(&slot));
        let new_metadata = BlockMetadata { payload_len: slot.len() as u32, crc32 };
        let held = self.store.metadata(&id);
        let is_same = held == Some(new_metadata) && self.has_same_bytes(&id, &slot, deadline).await;
        // With NX, nothing may be removed, not even a value that another command stored a moment ago.
        if !is_same && condition != SetCondition::Absent {
            // Remove the old value first. With two values in the cluster, a read could return either.
            self.remote.remove(key, deadline).await?;
            if held.is_some() {
                self.remove_local(&id, deadline).await?;
            }
        }
        let mut retention = self.cluster.default_retention(id.namespace);
        retention.duration_ms = duration_ms.or(retention.duration_ms);
        let meta = PutMeta { crc32, retention, depth: 0 };
        let put = self.store.put(id, slot, meta, AckLevel::Host, deadline).await;
        let has_lost_race =
            matches!(&put, Ok(PutOutcome { existed: true, .. }) | Err(PutError::Conflict { .. }));
        if condition == SetCondition::Absent && has_lost_race {
            return Ok(false);
        }
        put?;
        self.metrics.record_put(AckLevel::Host, new_metadata.payload_len as usize, started_at);
        Ok(true)
    }

    /// Whether the stored block has exactly these bytes. An equal checksum does not prove it.
    async fn has_same_bytes(&self, id: &BlockId, bytes: &[u8], deadline: Instant) -> bool {
        let held = self.store.get(id, deadline).await;
        matches!(held, Ok(GetOutcome::Hit(lease)) if lease[..] == *bytes)
    }

    /// Announces a value that was stored on this node. Returns when the other nodes have confirmed it, or
    /// after a timeout.
    pub(super) async fn announce(&self, key: BlockKey) {
        self.cluster.announce(block_id(key), self.announce_timeout).await;
    }

    /// Removes a value from all nodes that are known to hold it. Returns whether any of them did.
    pub(super) async fn remove(&self, key: BlockKey, deadline: Instant) -> Result<bool, ValueError> {
        let was_here = self.remove_local(&block_id(key), deadline).await?;
        Ok(self.remote.remove(key, deadline).await? || was_here)
    }

    /// Removes a value from this node. If the removal is not durable by the deadline, a crash may
    /// restore the value.
    async fn remove_local(&self, id: &BlockId, deadline: Instant) -> Result<bool, ValueError> {
        let removed = tokio::time::timeout_at(deadline.into(), self.store.remove(id)).await;
        removed.map_err(|_| ValueError::Failed)
    }
}

/// Returns the id of a value's block. Redis clients use the default namespace.
fn block_id(key: BlockKey) -> BlockId {
    BlockId { namespace: NamespaceId::DEFAULT, key }
}

impl AsRef<[u8]> for Value {
    fn as_ref(&self) -> &[u8] {
        match &self.bytes {
            ValueBytes::Local(lease) => lease,
            ValueBytes::Remote(buffer) => buffer.as_slice(),
        }
    }
}

impl AsMut<[u8]> for ValueBuffer {
    fn as_mut(&mut self) -> &mut [u8] {
        self.slot.as_mut()
    }
}

impl From<UnconfirmedRemoval> for ValueError {
    fn from(_: UnconfirmedRemoval) -> Self {
        Self::UnconfirmedRemoval
    }
}

impl From<PutError> for ValueError {
    fn from(error: PutError) -> Self {
        match error {
            PutError::Overloaded => Self::Full,
            PutError::Conflict { .. } => Self::Conflict,
            PutError::Closed => Self::Closed,
            _ => Self::Failed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_derivation_is_stable() {
        assert_eq!(
            block_key(b"key").to_string(),
            "c98f80b813083d11dcda82f89217ce208b73c7c62e3782cb843f82c0c8ab64e2"
        );
        assert_ne!(block_key(b""), block_key(b"\0"));
    }
}
