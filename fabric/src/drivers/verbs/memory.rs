//! Memory that an RDMA device may access, and on whose behalf.

use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::ptr::{self, NonNull};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hearth_proto::frame::RemoteMemory;
use hearth_proto::limits::BLOCK_BYTES_MAX;
use rdma_mummy_sys as sys;
use sys::ibv_access_flags as flags;

use super::events::{CmEventChannel, CmId};
use super::{VerbsError, check_pointer};
use crate::drivers::counters::count_registration;

/// Maximum number of attempts to deregister memory that an RDMA device may write to. The process aborts after the last.
const DEREGISTER_ATTEMPTS_MAX: u32 = 20;
/// Pause between two attempts to deregister memory. All pauses together give a failed device one second to be reset.
const DEREGISTER_PAUSE: Duration = Duration::from_millis(50);

/// Splits memory into separately registered regions, because some NICs cannot register a region larger than 2 GiB.
///
/// The pieces overlap by the maximum block size, so that every block lies within the piece in which it starts.
#[derive(Clone, Copy)]
pub(crate) struct RegionPieces {
    pub(crate) len_bytes: usize,
}

impl RegionPieces {
    /// The distance between the starts of two pieces.
    const DISTANCE_BYTES: usize = (2 << 30) - BLOCK_BYTES_MAX;

    /// Returns the number of pieces.
    pub(crate) fn count(self) -> usize {
        self.len_bytes.div_ceil(Self::DISTANCE_BYTES)
    }

    /// Returns the offset range that the piece with this index covers. It extends into the next piece by the maximum block
    /// size.
    pub(crate) fn range(self, index: usize) -> Range<usize> {
        let start = index * Self::DISTANCE_BYTES;
        let next_start = start + Self::DISTANCE_BYTES;
        let end = self.len_bytes.min(next_start + BLOCK_BYTES_MAX);
        start..end
    }

    /// Returns the piece index for a block that starts at `offset`.
    pub(crate) fn index_of(offset: usize) -> usize {
        offset / Self::DISTANCE_BYTES
    }
}

/// A protection domain: a device, and the process memory that it may access.
///
/// A peer can access all memory in the domain that is open to peers, if it has the key. The domain in which a node accepts
/// connections therefore has no such memory. Connections to nodes use another one.
pub(crate) struct ProtectionDomain {
    raw: NonNull<sys::ibv_pd>,
    arena: OnceLock<RegisteredArena>,
    /// Keeps the device open. The library closes a removed device with its last id.
    id: Arc<CmId>,
}

/// Memory of this process that most transfers use. A piece that was not registered ahead is registered when it is
/// first used.
struct RegisteredArena {
    addresses: Range<usize>,
    access: Access,
    /// For each of the [`RegionPieces`], the result of the only attempt to register it.
    pieces: Vec<OnceLock<Result<Registration, io::ErrorKind>>>,
}

// SAFETY: the verbs may be called in any thread.
unsafe impl Send for ProtectionDomain {}
// SAFETY: the verbs may be called in several threads at a time, and `OnceLock` synchronises the arena.
unsafe impl Sync for ProtectionDomain {}

impl ProtectionDomain {
    /// Creates a domain for the device that `id` was resolved to.
    pub(crate) fn new(id: &Arc<CmId>) -> Result<Arc<Self>, VerbsError> {
        let device = check_pointer("rdma_resolve_addr", device_of(id))?;
        // SAFETY: `ibv_alloc_pd` needs an open device. The id keeps it open.
        let raw = unsafe { sys::ibv_alloc_pd(device.as_ptr()) };
        let raw = check_pointer("ibv_alloc_pd", raw)?;
        Ok(Arc::new(Self { raw, arena: OnceLock::new(), id: Arc::clone(id) }))
    }

    /// Creates a domain for the RDMA device that has the local address `address`, whose port number is ignored. The call
    /// needs a tokio runtime.
    pub(crate) fn at(mut address: SocketAddr) -> Result<Arc<Self>, VerbsError> {
        let id = CmId::new(&CmEventChannel::open()?)?;
        address.set_port(0);
        id.bind(address)?;
        Self::new(&Arc::new(id))
    }

    /// Consumes the events for a domain that [`ProtectionDomain::at`] has created, and returns whether they report that its
    /// device was removed. A removal is reported only once.
    pub(crate) fn take_removal(&self) -> bool {
        self.id.events().take_removal()
    }

    /// Whether both domains belong to the same device.
    pub(crate) fn has_device_of(&self, other: &Self) -> bool {
        self.device() == other.device()
    }

    /// Whether the domain belongs to the device that `id` was resolved to.
    pub(crate) fn is_of(&self, id: &CmId) -> bool {
        self.device() == device_of(id)
    }

    /// Returns the name of the device, such as `mlx5_0`.
    pub(crate) fn device_name(&self) -> String {
        // SAFETY: the pointer must be valid. The domain keeps the device open.
        let description = unsafe { (*self.device()).device };
        // SAFETY: the pointer must be valid. The description exists as long as the device is open.
        let device = unsafe { &*description };
        // `c_char` is signed on x86-64, and unsigned on arm64.
        let bytes = device.name.iter().map(|letter| letter.to_ne_bytes()[0]);
        let name: Vec<u8> = bytes.take_while(|byte| *byte != 0).collect();
        String::from_utf8_lossy(&name).into_owned()
    }

    /// Records the node's arena address range, so that block transfers need no separate registration. The call registers
    /// nothing: [`Self::register_arena`] does that, or else the first transfer in each piece. Only the first call has an
    /// effect. The arena must stay mapped as long as the domain is used.
    ///
    /// A wrong address does no harm: registration pins the pages that are mapped at the time, and a device writes only
    /// to the parts that a transfer names.
    pub(crate) fn set_arena(&self, addresses: Range<usize>, access: Access) {
        assert!(matches!(access, Access::Write | Access::PeerReads), "no peer writes to an arena");
        let count = RegionPieces { len_bytes: addresses.len() }.count();
        let pieces = (0..count).map(|_| OnceLock::new()).collect();
        self.arena.get_or_init(|| RegisteredArena { addresses, access, pieces });
    }

    /// Registers all pieces of the arena with the device now, so that no transfer has to wait for that. The call blocks,
    /// and uses up to one thread for each processor.
    pub(crate) fn register_arena(&self) -> Result<(), VerbsError> {
        let Some(arena) = self.arena.get() else { return Ok(()) };
        let thread_count = std::thread::available_parallelism().map_or(1, usize::from);

        let registered: Result<(), io::ErrorKind> = std::thread::scope(|scope| {
            for share in 1..thread_count.min(arena.pieces.len()) {
                let _started = std::thread::Builder::new()
                    .spawn_scoped(scope, move || self.register_share(arena, share, thread_count));
            }
            // Each piece is registered only once. This loop therefore collects the other threads' results, and registers the
            // rest: the first share, and the share of any thread that could not be started.
            for share in 0..thread_count {
                self.register_share(arena, share, thread_count)?;
            }
            Ok(())
        });
        registered
            .map_err(|kind| VerbsError::Registration { len: arena.addresses.len(), source: kind.into() })
    }

    /// Registers the arena pieces assigned to one of `share_count` threads: the piece with the index `share`, and every
    /// `share_count`th piece after it.
    fn register_share(
        &self,
        arena: &RegisteredArena,
        share: usize,
        share_count: usize,
    ) -> Result<(), io::ErrorKind> {
        for index in (share..arena.pieces.len()).step_by(share_count) {
            self.register_piece(arena, index)?;
        }
        Ok(())
    }

    /// Registers an arena piece on the first call, and returns that attempt's result on every call.
    fn register_piece<'a>(
        &self,
        arena: &'a RegisteredArena,
        index: usize,
    ) -> Result<&'a Registration, io::ErrorKind> {
        let piece = arena.pieces[index].get_or_init(|| {
            let offsets = RegionPieces { len_bytes: arena.addresses.len() }.range(index);
            let start = arena.addresses.start + offsets.start;
            // SAFETY: `Registration::new` needs valid memory that nothing else accesses while the device uses it. Only
            // transfers use the key, and their callers guarantee that for the part that they use. The domain drops its
            // arena before itself.
            let registration = unsafe { Registration::new(self, start as u64, offsets.len(), arena.access) };
            registration.map_err(|error| error.kind())
        });
        piece.as_ref().map_err(|kind| *kind)
    }

    /// Returns the registered region that contains an arena block, and registers that arena piece on first use. Returns
    /// `None` if the block lies outside the arena, or if the registration has failed.
    fn arena_region(&self, memory: NonNull<[u8]>) -> Option<&sys::ibv_mr> {
        let arena = self.arena.get()?;
        let start = memory.addr().get();
        if !arena.addresses.contains(&start) || start + memory.len() > arena.addresses.end {
            return None;
        }
        let index = RegionPieces::index_of(start - arena.addresses.start);
        let registration = self.register_piece(arena, index).ok()?;
        Some(registration.region())
    }

    /// Returns the key with which the local device accesses a block in the arena. Returns `None` if the block lies
    /// outside the arena, or if its piece cannot be registered.
    pub(super) fn arena_key(&self, block: NonNull<[u8]>) -> Option<u32> {
        self.arena_region(block).map(|region| region.lkey)
    }

    /// Returns the address and the key with which a peer reads a block in the arena.
    pub(crate) fn arena_remote(&self, block: &[u8]) -> Option<RemoteMemory> {
        let key = self.arena_region(NonNull::from(block))?.rkey;
        Some(RemoteMemory { address: block.as_ptr().addr() as u64, key })
    }

    pub(super) fn raw(&self) -> *mut sys::ibv_pd {
        self.raw.as_ptr()
    }

    pub(super) fn device(&self) -> *mut sys::ibv_context {
        // SAFETY: `as_ref` needs a valid pointer. The domain exists as long as `self`.
        unsafe { self.raw.as_ref() }.context
    }
}

/// Returns the device that an id was resolved to. The library keeps it open as long as the id exists.
fn device_of(id: &CmId) -> *mut sys::ibv_context {
    // SAFETY: `as_ref` needs a valid pointer. The id exists.
    unsafe { id.raw.as_ref() }.verbs
}

impl Drop for ProtectionDomain {
    fn drop(&mut self) {
        drop(self.arena.take());
        // SAFETY: `ibv_dealloc_pd` needs a domain without regions and queue pairs. These keep their domain, so that
        // none is left, and the arena was dropped above.
        unsafe { sys::ibv_dealloc_pd(self.raw.as_ptr()) };
    }
}

/// The devices that may access a region, and how.
#[derive(Clone, Copy)]
pub(crate) enum Access {
    /// The local device may read.
    Read,
    /// The local device may read and write.
    Write,
    /// The peer's device may read.
    PeerReads,
    /// The peer's device may write.
    PeerWrites,
    /// The peer's device may read and write.
    PeerReadsAndWrites,
}

/// Memory that a device may access. After this was dropped, no device writes there, whatever a peer requests.
struct Registration {
    region: NonNull<sys::ibv_mr>,
    access: Access,
}

// SAFETY: the verbs may be called in any thread.
unsafe impl Send for Registration {}
// SAFETY: shared references only read the region.
unsafe impl Sync for Registration {}

impl Registration {
    /// Registers `len` bytes by their address.
    ///
    /// # Safety
    /// As for [`MemoryRegion::register`]; and the domain outlives it.
    unsafe fn new(domain: &ProtectionDomain, address: u64, len: usize, access: Access) -> io::Result<Self> {
        let start = ptr::without_provenance_mut(address as usize);
        Self::with_flags(access, |allowed| {
            // SAFETY: `ibv_reg_mr_iova2` needs valid memory and an existing domain. The caller guarantees both.
            unsafe { sys::ibv_reg_mr_iova2(domain.raw(), start, len, address, allowed) }
        })
    }

    /// Lets peers write to `len` bytes of a GPU at `address`, which `dmabuf` refers to.
    ///
    /// # Safety
    /// As for [`MemoryRegion::register_gpu`]; and the domain outlives the registration.
    unsafe fn of_dmabuf(
        domain: &ProtectionDomain,
        address: u64,
        len: usize,
        dmabuf: BorrowedFd<'_>,
    ) -> io::Result<Self> {
        let fd = dmabuf.as_raw_fd();
        Self::with_flags(Access::PeerWrites, |allowed| {
            // SAFETY: `ibv_reg_dmabuf_mr` needs an existing domain, and verifies the descriptor and the range.
            unsafe { sys::ibv_reg_dmabuf_mr(domain.raw(), 0, len, address, fd, allowed.cast_signed()) }
        })
    }

    /// Registers memory by calling `register` with the library's flags for `access`. `register` returns null if it fails.
    /// The first attempt also asks for relaxed ordering, and a second attempt does without.
    fn with_flags(access: Access, register: impl Fn(u32) -> *mut sys::ibv_mr) -> io::Result<Self> {
        let peer_writes = flags::IBV_ACCESS_LOCAL_WRITE | flags::IBV_ACCESS_REMOTE_WRITE;
        let allowed = match access {
            Access::Read => flags(0),
            Access::Write => flags::IBV_ACCESS_LOCAL_WRITE,
            Access::PeerReads => flags::IBV_ACCESS_REMOTE_READ,
            Access::PeerWrites => peer_writes,
            Access::PeerReadsAndWrites => peer_writes | flags::IBV_ACCESS_REMOTE_READ,
        };
        count_registration();

        // Without relaxed ordering, a device reaches a fraction of the bandwidth in many PCI Express hierarchies. Completions
        // stay ordered after the data.
        let with_relaxed_ordering = allowed | flags::IBV_ACCESS_RELAXED_ORDERING;
        let mut region = register(with_relaxed_ordering.0);
        if region.is_null() {
            // Libraries before rdma-core 28 refuse that flag.
            region = register(allowed.0);
        }
        match NonNull::new(region) {
            Some(region) => Ok(Self { region, access }),
            None => Err(io::Error::last_os_error()),
        }
    }

    fn region(&self) -> &sys::ibv_mr {
        // SAFETY: `as_ref` needs a valid pointer. The region exists as long as `self`.
        unsafe { self.region.as_ref() }
    }
}

impl Drop for Registration {
    /// Deregisters the memory. If that keeps failing for memory that a device may write to, the process aborts, because
    /// the device could otherwise corrupt whatever reuses the memory.
    fn drop(&mut self) {
        for attempt in 0..DEREGISTER_ATTEMPTS_MAX {
            // SAFETY: `ibv_dereg_mr` needs a registered region. An attempt that fails leaves it registered, and none
            // follows a success.
            let errno = unsafe { sys::ibv_dereg_mr(self.region.as_ptr()) };
            // The kernel returns `EIO` after the device was removed, and then no device writes there any more.
            // *Source*: ibv_open_device(3), RDMAV_ALLOW_DISASSOC_DESTROY.
            if errno == 0 || errno == libc::EIO {
                return;
            }
            if attempt == 0 {
                tracing::error!(errno, "fabric: the device does not deregister memory");
            }
            if matches!(self.access, Access::Read | Access::PeerReads) {
                // The pages stay pinned, and a checksum detects what a device still reads there.
                return;
            }
            // A device that has failed may be reset meanwhile.
            std::thread::sleep(DEREGISTER_PAUSE);
        }
        // The memory is about to be reused, and a device could still write there.
        std::process::abort();
    }
}

/// A [`Registration`] that keeps its domain.
pub(crate) struct MemoryRegion {
    registration: Registration,
    _domain: Arc<ProtectionDomain>,
}

impl MemoryRegion {
    /// Registers `memory`.
    ///
    /// # Safety
    /// The memory stays valid at its address as long as the region exists. While a device may write, nothing else
    /// accesses the memory. While a device may read, nothing else writes there.
    pub(crate) unsafe fn register(
        domain: &Arc<ProtectionDomain>,
        memory: NonNull<[u8]>,
        access: Access,
    ) -> Result<Self, VerbsError> {
        let address = memory.addr().get() as u64;
        let len = memory.len();
        // SAFETY: `Registration::new` needs valid memory, which the caller guarantees, and a domain that outlives it,
        // which the region keeps.
        let registration = unsafe { Registration::new(domain, address, len, access) };
        let registration = registration.map_err(|source| VerbsError::Registration { len, source })?;
        Ok(Self { registration, _domain: Arc::clone(domain) })
    }

    /// Registers `len` bytes of GPU memory at `address`, so that peers can write there. The call tries `dmabuf` first, if
    /// it is given. Otherwise it registers the address, which needs the kernel module nvidia-peermem.
    ///
    /// *Errors*: the system's error for the attempt by address.
    ///
    /// # Safety
    /// The memory stays allocated as long as the region exists. `dmabuf` refers to exactly this memory.
    pub(crate) unsafe fn register_gpu(
        domain: &Arc<ProtectionDomain>,
        address: u64,
        len: usize,
        dmabuf: Option<BorrowedFd<'_>>,
    ) -> io::Result<Self> {
        if let Some(dmabuf) = dmabuf {
            // SAFETY: `of_dmabuf` needs allocated memory with its descriptor, which the caller guarantees, and a domain
            // that outlives it, which the region keeps.
            let by_dmabuf = unsafe { Registration::of_dmabuf(domain, address, len, dmabuf) };
            if let Ok(registration) = by_dmabuf {
                return Ok(Self { registration, _domain: Arc::clone(domain) });
            }
        }

        // SAFETY: `Registration::new` needs valid memory, which the caller guarantees, and a domain that outlives it,
        // which the region keeps.
        let registration = unsafe { Registration::new(domain, address, len, Access::PeerWrites) }?;
        Ok(Self { registration, _domain: Arc::clone(domain) })
    }

    /// Returns the key for the local device.
    pub(super) fn local_key(&self) -> u32 {
        self.registration.region().lkey
    }

    /// Returns what a peer needs to access the region at an address.
    pub(crate) fn remote(&self, address: u64) -> RemoteMemory {
        RemoteMemory { address, key: self.registration.region().rkey }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_block_lies_in_one_piece_of_at_most_2_gib(len_bytes in 1_usize..10 << 30, position: usize) {
            let pieces = RegionPieces { len_bytes };
            let start = position % len_bytes;
            let end = len_bytes.min(start + BLOCK_BYTES_MAX);
            let index = RegionPieces::index_of(start);
            let piece = pieces.range(index);
            prop_assert!(index < pieces.count());
            prop_assert!(piece.start <= start && end <= piece.end && piece.len() <= 2 << 30);
        }
    }
}
