//! The client's end of memory that it shares with a node on the same host.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearth_proto::frame::{LeasedBlock, PutDone};

use super::lease::{LeaseReturns, LeasedBytes};
use super::mapping::Mapping;
use super::staging::{StagingAllocator, StagingBuf};

/// Memory that a client shares with a node.
pub(crate) struct ShmClient {
    /// `None` after the connection has ended, because a mapping keeps the memory of a stopped node allocated.
    arena: RwLock<Option<Arc<Mapping>>>,
    staging: Arc<StagingAllocator>,
    /// Payloads that the node may still read, by request and index, until it has answered.
    staged: Mutex<HashMap<(u64, u32), Bytes>>,
}

/// A client's end before it has received the node's memory.
pub(crate) struct ShmClientSetup {
    staging: Arc<StagingAllocator>,
    memfd: OwnedFd,
}

impl ShmClientSetup {
    pub(crate) fn new() -> io::Result<Self> {
        let (staging, memfd) = StagingAllocator::new()?;
        Ok(Self { staging, memfd })
    }

    /// Returns the descriptor of the staging memory, from which the node reads puts.
    pub(crate) fn memfd(&self) -> BorrowedFd<'_> {
        self.memfd.as_fd()
    }

    pub(crate) fn with_arena(self, arena: &OwnedFd) -> io::Result<ShmClient> {
        let arena = Some(Arc::new(Mapping::read_only(arena.as_fd())?));
        Ok(ShmClient { arena: RwLock::new(arena), staging: self.staging, staged: Mutex::default() })
    }
}

impl ShmClient {
    /// Returns a block that the node leased for a get with this deadline; `None` if the node's memory has no such
    /// bytes.
    pub(crate) fn read_lease(
        &self,
        leased: &LeasedBlock,
        deadline: Instant,
        returns: &Arc<LeaseReturns>,
    ) -> Option<LeasedBytes> {
        let expires_at = deadline + Duration::from_millis(u64::from(leased.hold_ms));
        let offset = usize::try_from(leased.offset).ok()?;
        let arena = self.arena.read().unwrap_or_else(PoisonError::into_inner);
        LeasedBytes::new(
            arena.as_ref()?,
            offset,
            leased.block.block_len as usize,
            expires_at,
            leased.lease_id,
            returns,
        )
    }

    /// Unmaps the node's memory, after the last block that is read in place was dropped.
    pub(crate) fn close(&self) {
        self.arena.write().unwrap_or_else(PoisonError::into_inner).take();
    }

    /// Allocates staging memory for a block; `None` if none is free.
    pub(crate) fn staging_buf(&self, len: usize) -> Option<StagingBuf> {
        self.staging.allocate(len)
    }

    /// Copies a payload to the staging memory, unless it is there already, and returns its offset. `None` if no memory
    /// is free; the bytes then have to be sent.
    pub(crate) fn stage_payload(&self, request_id: u64, index: u32, payload: &Bytes) -> Option<u64> {
        let (offset, payload) = match self.staging.offset_of(payload) {
            Some(offset) => (offset, payload.clone()),
            None => {
                let mut copy = self.staging.allocate(payload.len())?;
                copy.as_mut().copy_from_slice(payload);
                let copy = Bytes::from_owner(copy);
                (self.staging.offset_of(&copy).expect("it was allocated there"), copy)
            }
        };
        self.staged().insert((request_id, index), payload);
        Some(offset as u64)
    }

    /// Drops the payloads of blocks that the node has answered, because it no longer reads them.
    pub(crate) fn release_payloads(&self, request_id: u64, done: &PutDone) {
        let mut staged = self.staged();
        for entry in &done.entries {
            staged.remove(&(request_id, entry.index));
        }
    }

    fn staged(&self) -> MutexGuard<'_, HashMap<(u64, u32), Bytes>> {
        self.staged.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
