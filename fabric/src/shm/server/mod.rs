//! The node side of the memory shared with one client on the same host.

#[cfg(test)]
mod lease_tests;
#[cfg(test)]
mod offer_tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use hearth_proto::limits::{CONNECTION_LEASES_MAX, STAGING_BYTES};

use super::bounce::{BounceBuffer, BounceSpace};
use super::client_socket::ClientSocket;
use super::handshake;
use super::mapping::{Mapping, check_sealed};
use crate::copy_crc32::{self, COPY_BUFFER, COPY_BUFFER_BYTES};

/// Client staging memory that every node maps, for all clients together. The node reads any further staging memory with
/// system calls.
const MAPPED_STAGING_BYTES_MAX: usize = 16 * STAGING_BYTES;
/// A node with a large arena maps more staging memory than [`MAPPED_STAGING_BYTES_MAX`]: 1/N of its arena size, where N is
/// this value.
const MAPPED_STAGING_DIVISOR: usize = 8;
/// Clients may lease at most 1/N of the arena, where N is this value. Beyond this limit, the node sends a block's bytes over
/// the socket.
const LEASED_ARENA_DIVISOR: usize = 4;

/// A node's memory that clients on its host can map.
#[derive(Clone, Copy, Debug)]
pub struct Arena<'a> {
    /// The file to map. It is sealed against new writers and against shrinking.
    pub memfd: BorrowedFd<'a>,
    /// The address at which this process has mapped the file.
    pub address: usize,
    /// Length of the file in bytes.
    pub len: usize,
}

/// The limits that all clients of a listener share.
#[derive(Clone, Default)]
pub(crate) struct ShmQuotas {
    /// Bytes of the arena that clients have leased.
    leases: Arc<ByteQuota>,
    /// Bytes of the clients' staging memory that the node reads through mappings.
    mappings: Arc<ByteQuota>,
}

/// The socket of a client with which the node has shared no memory yet.
pub(crate) struct ShmOffer {
    stream: Arc<ClientSocket>,
    quotas: ShmQuotas,
}

/// Memory that a node shares with one client.
pub(crate) struct ShmServer<L> {
    pub(crate) client_staging: ClientStaging,
    pub(crate) leases: ClientLeases<L>,
}

impl ShmOffer {
    pub(crate) fn new(stream: Arc<ClientSocket>, quotas: ShmQuotas) -> Self {
        Self { stream, quotas }
    }

    /// Receives the staging memory of a client that may read all blocks, and sends it the arena.
    ///
    /// # Errors
    /// The arena is not sealed, or the client sends something other than shared memory, such as a pipe.
    pub(crate) async fn share_arena<L>(self, arena: Arena<'_>) -> io::Result<ShmServer<L>> {
        // The arena must be sealed, so that the client cannot shrink it.
        check_sealed(arena.memfd)?;
        let client_memory = handshake::receive_client_memory(&self.stream).await?;
        let mapping = Mapping::from_client(client_memory.as_fd())?;
        handshake::send_memory(&self.stream, arena.memfd).await?;

        let mapped_bytes_max = MAPPED_STAGING_BYTES_MAX.max(arena.len / MAPPED_STAGING_DIVISOR);
        let client_staging =
            ClientStaging::new(client_memory, mapping, self.quotas.mappings, mapped_bytes_max);
        let memory = LeasedMemory::Arena {
            addresses: arena.address..arena.address + arena.len,
            quota: self.quotas.leases,
        };
        Ok(ShmServer { client_staging, leases: ClientLeases::new(memory) })
    }

    /// Receives the staging memory of a client with a certificate, and sends it a new bounce buffer.
    ///
    /// # Errors
    /// The buffer cannot be created, or the client sends something other than shared memory, such as a pipe.
    pub(crate) async fn share_bounce_buffer<L>(self) -> io::Result<ShmServer<L>> {
        let client_memory = handshake::receive_client_memory(&self.stream).await?;
        let buffer = BounceBuffer::new()?;
        handshake::send_bounce_buffer(&self.stream, buffer.memfd()).await?;

        // A read through a mapping would allocate the pages that the client has not written. They would be charged to the
        // node even after the connection has closed.
        let client_staging = ClientStaging::new(client_memory, None, self.quotas.mappings, 0);
        Ok(ShmServer { client_staging, leases: ClientLeases::new(LeasedMemory::Bounce(buffer)) })
    }
}

/// A client's staging memory, from which put payloads are read.
pub(crate) struct ClientStaging {
    /// `None` for a client with a certificate, and if the client could shrink the memory: a system call would then fail, but
    /// reading a mapping would terminate this process.
    mapping: Option<Mapping>,
    /// It follows the mapping, so that closing it frees the pages, and unmapping them does not.
    memory: Box<dyn AsFd + Send + Sync>,
    /// The mapping is read only within a quota for all clients, because pages that a client never wrote would be allocated
    /// for this process. The first put takes the share, so that connections for gets take none.
    share: OnceLock<Option<QuotaShare>>,
    quota: Arc<ByteQuota>,
    /// The limit of `quota`.
    quota_bytes: usize,
}

impl ClientStaging {
    fn new(
        memory: impl AsFd + Send + Sync + 'static,
        mapping: Option<Mapping>,
        quota: Arc<ByteQuota>,
        quota_bytes: usize,
    ) -> Self {
        Self { mapping, memory: Box::new(memory), share: OnceLock::new(), quota, quota_bytes }
    }

    /// Whether the client's staging memory has `len` bytes at `offset` now.
    pub(crate) fn contains(&self, offset: u64, len: usize) -> bool {
        let memory_bytes = match &self.mapping {
            Some(mapping) => mapping.len() as u64,
            None => rustix::fs::fstat(&self.memory).map_or(0, |status| status.st_size as u64),
        };
        offset.checked_add(len as u64).is_some_and(|end| end <= memory_bytes)
    }

    /// Fills `target` with the bytes at `offset` in the client's staging memory. Returns their crc32.
    ///
    /// # Errors
    /// Any error of the system, and `UnexpectedEof` if the client has no such bytes.
    pub(crate) fn read(&self, offset: u64, target: &mut [u8]) -> io::Result<u32> {
        let Some(mapping) = self.mapping_within_quota() else {
            return COPY_BUFFER.with_borrow_mut(|buffer| self.read_through(buffer, offset, target));
        };
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        let bytes = mapping.bytes(offset, target.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(copy_crc32::copy(0, target, bytes))
    }

    /// Returns the client's memory mapping, or `None` if there is none or it exceeds the quota for all clients. The first
    /// call tries to reserve space in that quota, and its result holds for the whole connection.
    fn mapping_within_quota(&self) -> Option<&Mapping> {
        let mapping = self.mapping.as_ref()?;
        let share = self.share.get_or_init(|| QuotaShare::take(&self.quota, mapping.len(), self.quota_bytes));
        if share.is_some() { Some(mapping) } else { None }
    }

    /// Implements [`Self::read`] without the mapping, in pieces that pass through `buffer`.
    fn read_through(&self, buffer: &mut [u8], mut offset: u64, target: &mut [u8]) -> io::Result<u32> {
        let mut crc32 = 0;
        for piece in target.chunks_mut(COPY_BUFFER_BYTES) {
            let bytes = &mut buffer[..piece.len()];
            self.read_by_system_calls(offset, bytes)?;
            crc32 = copy_crc32::copy(crc32, piece, bytes);
            offset += piece.len() as u64;
        }
        Ok(crc32)
    }

    /// Fills `target` with the bytes at `offset`.
    fn read_by_system_calls(&self, mut offset: u64, mut target: &mut [u8]) -> io::Result<()> {
        while !target.is_empty() {
            match rustix::io::pread(&self.memory, &mut *target, offset) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => {
                    target = &mut target[count..];
                    offset += count as u64;
                }
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

/// The combined usage of one resource by all clients on a listener.
#[derive(Default)]
struct ByteQuota {
    used_bytes: AtomicUsize,
}

/// A client's share of a quota, returned when this is dropped.
struct QuotaShare {
    quota: Arc<ByteQuota>,
    bytes: usize,
}

impl QuotaShare {
    /// Counts `bytes` against `quota` until the returned share is dropped. Returns `None` if all shares together would
    /// exceed `limit`.
    fn take(quota: &Arc<ByteQuota>, bytes: usize, limit: usize) -> Option<Self> {
        let used_before = quota.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        let share = Self { quota: Arc::clone(quota), bytes };
        if used_before + bytes > limit {
            // Dropping the share subtracts its bytes again.
            return None;
        }
        Some(share)
    }
}

impl Drop for QuotaShare {
    fn drop(&mut self) {
        self.quota.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// One client's leases on blocks in the memory that it has mapped. Each lease expires, after which its bytes may be reused
/// whatever the client does. All leases end when the client closes the connection.
pub(crate) struct ClientLeases<L> {
    memory: LeasedMemory,
    next_id: u64,
    leases: BTreeMap<u64, ClientLease<L>>,
    /// The expiry and the id of each lease, the earliest first.
    expiries: BTreeSet<(Instant, u64)>,
}

/// The memory that a client has mapped.
enum LeasedMemory {
    /// The arena, which this process has mapped at `addresses`. `quota` counts the leased bytes of all clients.
    Arena {
        addresses: Range<usize>,
        quota: Arc<ByteQuota>,
    },
    Bounce(BounceBuffer),
}

/// A lease as the client is notified of it.
pub(crate) struct GrantedLease<L> {
    pub(crate) lease_id: u64,
    /// Offset of the block in the client's mapping, in bytes.
    pub(crate) offset: u64,
    /// What has to run before the client is notified; `None` for a block in the arena.
    pub(crate) copy: Option<BounceCopy<L>>,
}

/// The copy of a block to its space in a bounce buffer.
pub(crate) struct BounceCopy<L> {
    block: L,
    space: BounceSpace,
}

impl<L: AsRef<[u8]>> BounceCopy<L> {
    pub(crate) fn run(self) {
        self.space.fill(self.block.as_ref());
    }
}

/// A lease as the node keeps it.
struct ClientLease<L> {
    expires_at: Instant,
    _block: HeldBlock<L>,
}

/// The bytes of a leased block. Dropping this allows their memory to be reused.
enum HeldBlock<L> {
    InArena { _lease: L, _share: QuotaShare },
    Bounced { _space: BounceSpace },
}

impl<L> ClientLeases<L> {
    fn new(memory: LeasedMemory) -> Self {
        Self { memory, next_id: 1, leases: BTreeMap::new(), expiries: BTreeSet::new() }
    }
}

impl<L: AsRef<[u8]>> ClientLeases<L> {
    /// Leases a block to the client until `expires_at`, and returns the lease id and the offset with which the client
    /// reads it. For a block in the arena, the store's `lease` is kept that long, so that the block is not evicted.
    ///
    /// *Errors*: gives `lease` back if the block is not in the arena, or if a limit on leases is reached. The caller then
    /// sends the bytes.
    pub(crate) fn grant(&mut self, lease: L, expires_at: Instant) -> Result<GrantedLease<L>, L> {
        if self.leases.len() >= CONNECTION_LEASES_MAX {
            return Err(lease);
        }

        let bytes = lease.as_ref();
        let mut granted = GrantedLease { lease_id: self.next_id, offset: 0, copy: None };
        let block = match &mut self.memory {
            LeasedMemory::Arena { addresses, quota } => {
                let Some(offset) = offset_in(addresses, bytes) else { return Err(lease) };
                let leased_bytes_max = addresses.len() / LEASED_ARENA_DIVISOR;
                let Some(share) = QuotaShare::take(quota, bytes.len(), leased_bytes_max) else {
                    return Err(lease);
                };
                granted.offset = offset as u64;
                HeldBlock::InArena { _lease: lease, _share: share }
            }
            LeasedMemory::Bounce(buffer) => {
                let Some(space) = buffer.reserve(bytes.len()) else { return Err(lease) };
                granted.offset = space.offset as u64;
                granted.copy = Some(BounceCopy { block: lease, space: space.clone() });
                HeldBlock::Bounced { _space: space }
            }
        };

        self.next_id += 1;
        self.leases.insert(granted.lease_id, ClientLease { expires_at, _block: block });
        self.expiries.insert((expires_at, granted.lease_id));
        debug_assert_eq!(self.leases.len(), self.expiries.len(), "every lease expires (INV-LEAK)");
        Ok(granted)
    }

    /// Returns the time until which a `len`-byte block should wait for earlier leases to be returned; `None` if it should not
    /// wait.
    pub(crate) fn wait_for_space_until(&self, len: usize, now: Instant) -> Option<Instant> {
        match &self.memory {
            LeasedMemory::Arena { .. } => None,
            LeasedMemory::Bounce(buffer) => buffer.wait_for_space_until(len, now),
        }
    }

    /// Releases the leases that the client returns. Expired leases are ignored.
    pub(crate) fn release(&mut self, lease_ids: &[u64]) {
        for lease_id in lease_ids {
            if let Some(lease) = self.leases.remove(lease_id) {
                self.expiries.remove(&(lease.expires_at, *lease_id));
            }
        }
    }

    /// Returns when the next lease expires.
    pub(crate) fn next_expiry(&self) -> Option<Instant> {
        self.expiries.first().map(|(expires_at, _)| *expires_at)
    }

    /// Releases all expired leases.
    pub(crate) fn expire_overdue(&mut self, now: Instant) {
        while let Some(&(expires_at, lease_id)) = self.expiries.first() {
            if now < expires_at {
                return;
            }
            self.expiries.pop_first();
            self.leases.remove(&lease_id);
        }
    }
}

/// Returns the offset of `bytes` in the memory at `addresses`, if they lie in it.
fn offset_in(addresses: &Range<usize>, bytes: &[u8]) -> Option<usize> {
    let offset = bytes.as_ptr().addr().checked_sub(addresses.start)?;
    if offset + bytes.len() <= addresses.len() { Some(offset) } else { None }
}
