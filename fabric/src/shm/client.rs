//! The client's arena mappings for nodes on the same host.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use hearth_proto::frame::LeasedBlock;
use parking_lot::{Mutex, RwLock};
use rustix::fs::fstat;
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio_util::sync::CancellationToken;

use super::bounce;
use super::confinement::{CloseOnFork, ForkLock};
use super::handshake::{self, NodeMemory};
use super::lease::{LeaseReturns, LeasedBytes};
use super::mapping::Mapping;
use super::staging::StagingMemory;

/// The socket of a client that has not exchanged memory with its node yet.
pub(crate) struct ShmRequest {
    /// If the node responds after the deadline, its arena would wait forever in a child's copy of the socket. The field
    /// precedes the socket, so that it is dropped first.
    _close_on_fork: CloseOnFork,
    stream: Arc<UnixStream>,
}

impl ShmRequest {
    pub(crate) fn new(stream: Arc<UnixStream>) -> Self {
        Self { _close_on_fork: ForkLock::acquire().close_on_fork(stream.as_fd()), stream }
    }

    /// Sends the client's staging memory to an authenticated node, and maps the memory in which that node leases blocks.
    pub(crate) async fn exchange(
        self,
        staging: &StagingMemory,
        arenas: &ArenaMappings,
    ) -> io::Result<ShmClient> {
        handshake::send_memory(&self.stream, staging.memfd()).await?;
        self.stream.async_io(Interest::READABLE, || self.try_map_memory(arenas)).await
    }

    /// Receives a node's arena descriptor or a bounce buffer descriptor, maps it and closes the descriptor, while no thread
    /// can fork. Fails with `WouldBlock` if the descriptor has not arrived.
    fn try_map_memory(&self, arenas: &ArenaMappings) -> io::Result<ShmClient> {
        let fork_lock = ForkLock::acquire();
        let allocation_ended = CancellationToken::new();
        let report_end_on_drop = allocation_ended.clone().drop_guard();
        let mapping = match handshake::try_receive_node_memory(&self.stream)? {
            NodeMemory::Arena(arena) => arenas.map(&arena)?,
            NodeMemory::BounceBuffer(buffer) => {
                let mapping = Arc::new(Mapping::read_only(buffer.as_fd())?);
                let close_on_fork = fork_lock.close_on_fork(buffer.as_fd());
                // No get waits for the pages. The node sends blocks through the socket until they exist.
                tokio::task::spawn_blocking(move || {
                    if let Err(error) = bounce::mark_pages(buffer.as_fd()) {
                        tracing::warn!(%error, "the local node's blocks pass through its socket, which is slower");
                    }
                    drop(close_on_fork);
                    drop(report_end_on_drop);
                });
                mapping
            }
        };
        Ok(ShmClient { arena: RwLock::new(Some(mapping)), allocation_ended })
    }
}

/// The arenas that the connections of a client have mapped, by their inode. Each is mapped only once, so that they share its
/// page tables.
#[derive(Default)]
pub(crate) struct ArenaMappings {
    arenas: Mutex<Vec<MappedArena>>,
}

/// An arena that stays mapped as long as a connection or a lease uses it.
struct MappedArena {
    inode: u64,
    mapping: Weak<Mapping>,
}

impl ArenaMappings {
    /// Maps the arena whose descriptor a node has sent, for reading. If another connection of this client has mapped that
    /// arena already, its mapping is returned instead.
    fn map(&self, arena: &OwnedFd) -> io::Result<Arc<Mapping>> {
        let inode = fstat(arena)?.st_ino;
        let mut arenas = self.arenas.lock();
        arenas.retain(|mapped| mapped.mapping.strong_count() > 0);

        if let Some(mapped) = arenas.iter().find(|mapped| mapped.inode == inode)
            && let Some(mapping) = mapped.mapping.upgrade()
        {
            return Ok(mapping);
        }

        let mapping = Arc::new(Mapping::read_only(arena.as_fd())?);
        arenas.push(MappedArena { inode, mapping: Arc::downgrade(&mapping) });
        Ok(mapping)
    }
}

/// The connected node's arena, or the bounce buffer that replaces it on a TLS connection.
pub(crate) struct ShmClient {
    /// `None` after the connection has closed, because a mapping keeps a stopped node's memory allocated.
    arena: RwLock<Option<Arc<Mapping>>>,
    /// Cancelled when the pages of a bounce buffer exist or cannot be allocated, and from the start for an arena.
    allocation_ended: CancellationToken,
}

impl ShmClient {
    /// Waits until this client has stopped allocating the bounce buffer's pages.
    pub(crate) async fn wait_for_pages(&self) {
        self.allocation_ended.cancelled().await;
    }

    /// Returns a handle to a block that the node has leased in its arena, without copying its bytes. The lease expires
    /// `hold_ms` after `deadline`, the get's deadline. Dropping the handle queues the lease in `returns`.
    ///
    /// Returns `None` if the block does not lie within the arena, or if the connection has closed.
    pub(crate) fn read_lease(
        &self,
        leased: &LeasedBlock,
        deadline: Instant,
        returns: &Arc<LeaseReturns>,
    ) -> Option<LeasedBytes> {
        let expires_at = deadline + Duration::from_millis(u64::from(leased.hold_ms));
        let offset = usize::try_from(leased.offset).ok()?;
        let len = leased.block.block_len as usize;
        let arena = self.arena.read();
        LeasedBytes::new(arena.as_ref()?, offset, len, expires_at, leased.lease_id, returns)
    }

    /// Drops this connection's reference to the arena, so that the memory of a stopped node can be freed. The arena stays
    /// mapped while leases or other connections use it.
    pub(crate) fn close(&self) {
        *self.arena.write() = None;
    }
}
