//! Memory that an RDMA device may access, and on whose behalf.

use std::ptr::NonNull;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hearth_proto::frame::RemoteMemory;
use hearth_proto::limits::EXTENT_BYTES;
use rdma_mummy_sys as sys;
use sys::ibv_access_flags as flags;

use super::events::CmId;
use super::{VerbsError, check_pointer};

/// Maximum number of attempts to deregister memory from an RDMA device.
const DEREGISTER_ATTEMPTS_MAX: u32 = 20;
/// Pause between two attempts to deregister memory from an RDMA device.
const DEREGISTER_PAUSE_MS: u64 = 50;

/// A protection domain: a device, and the memory of this process that it may access.
///
/// A peer can access all memory of the domain that is open to peers, if it has the key. A client, which opens memory,
/// therefore has a domain for each connection. A node opens none, and has one domain for all connections of a device.
pub(crate) struct ProtectionDomain {
    raw: NonNull<sys::ibv_pd>,
    arena: OnceLock<RegisteredArena>,
    /// Keeps the device open. The library closes a removed device with its last id.
    _id: Arc<CmId>,
}

/// Memory of this process that most transfers use. Each piece is registered when it is first used, and stays
/// registered.
struct RegisteredArena {
    start: usize,
    len: usize,
    /// One for each [`EXTENT_BYTES`]; `None` inside if the device cannot register it.
    pieces: Vec<OnceLock<Option<Registration>>>,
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
        Ok(Arc::new(Self { raw, arena: OnceLock::new(), _id: Arc::clone(id) }))
    }

    /// Whether it belongs to the device that `id` was resolved to.
    pub(crate) fn is_of(&self, id: &CmId) -> bool {
        self.device() == device_of(id)
    }

    pub(crate) fn device_name(&self) -> String {
        // SAFETY: the pointer must be valid. The domain keeps the device open.
        let description = unsafe { (*self.device()).device };
        // SAFETY: the pointer must be valid. The description exists as long as the device is open.
        let device = unsafe { &*description };
        let name = device.name.iter().map(|letter| letter.cast_unsigned()).take_while(|letter| *letter != 0);
        String::from_utf8_lossy(&name.collect::<Vec<u8>>()).into_owned()
    }

    /// Records the memory that most transfers use. It must stay mapped as long as the domain is used.
    pub(crate) fn set_arena(&self, start: usize, len: usize) {
        let pieces = (0..len.div_ceil(EXTENT_BYTES)).map(|_| OnceLock::new()).collect();
        self.arena.get_or_init(|| RegisteredArena { start, len, pieces });
    }

    /// Returns the device's key for memory that lies in one piece of the arena.
    ///
    /// A wrong address of the arena does no harm: registration pins the pages that are mapped at the time, and only the
    /// local device can use the key.
    pub(super) fn arena_key(&self, memory: NonNull<[u8]>) -> Option<u32> {
        let arena = self.arena.get()?;
        let first = memory.cast::<u8>().as_ptr().addr().checked_sub(arena.start)?;
        let last = first + memory.len().checked_sub(1)?;
        let index = first / EXTENT_BYTES;
        if last >= arena.len || last / EXTENT_BYTES != index {
            return None;
        }
        let piece = arena.pieces[index].get_or_init(|| {
            let (start, end) = (index * EXTENT_BYTES, arena.len.min((index + 1) * EXTENT_BYTES));
            let start = memory.cast::<u8>().as_ptr().wrapping_sub(first).wrapping_add(start);
            let piece = NonNull::slice_from_raw_parts(NonNull::new(start)?, end - (index * EXTENT_BYTES));
            // SAFETY: `Registration::new` needs valid memory that nothing else accesses while the device uses it. Only
            // transfers use the key, and their callers guarantee that for the part that they use. The domain drops its
            // arena before itself.
            unsafe { Registration::new(self, piece, Access::Write) }.ok()
        });
        piece.as_ref().map(|piece| piece.region().lkey)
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
pub(super) enum Access {
    /// The local device may read.
    Read,
    /// The local device may read and write.
    Write,
    /// The peer's device may read.
    PeerReads,
    /// The peer's device may write.
    PeerWrites,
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
    /// # Safety
    /// As for [`MemoryRegion::register`]; and the domain outlives it.
    unsafe fn new(
        domain: &ProtectionDomain,
        memory: NonNull<[u8]>,
        access: Access,
    ) -> Result<Self, VerbsError> {
        let allowed = match access {
            Access::Read => flags(0),
            Access::Write => flags::IBV_ACCESS_LOCAL_WRITE,
            Access::PeerReads => flags::IBV_ACCESS_REMOTE_READ,
            Access::PeerWrites => flags::IBV_ACCESS_LOCAL_WRITE | flags::IBV_ACCESS_REMOTE_WRITE,
        };
        let allowed = allowed.0.cast_signed();
        // SAFETY: `ibv_reg_mr` needs valid memory and an existing domain. The caller guarantees both.
        let raw = unsafe { sys::ibv_reg_mr(domain.raw(), memory.cast().as_ptr(), memory.len(), allowed) };
        check_pointer("ibv_reg_mr", raw).map(|region| Self { region, access })
    }

    fn region(&self) -> &sys::ibv_mr {
        // SAFETY: `as_ref` needs a valid pointer. The region exists as long as `self`.
        unsafe { self.region.as_ref() }
    }
}

impl Drop for Registration {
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
            std::thread::sleep(Duration::from_millis(DEREGISTER_PAUSE_MS));
        }
        // The memory is about to be reused, and a device could still write there.
        std::process::abort();
    }
}

/// A [`Registration`] that keeps its domain.
pub(super) struct MemoryRegion {
    registration: Registration,
    _domain: Arc<ProtectionDomain>,
}

impl MemoryRegion {
    /// Registers `memory`.
    ///
    /// # Safety
    /// The memory stays valid at its address as long as the region exists. While a device may write, nothing else
    /// accesses the memory. While a device may read, nothing else writes there.
    pub(super) unsafe fn register(
        domain: &Arc<ProtectionDomain>,
        memory: NonNull<[u8]>,
        access: Access,
    ) -> Result<Self, VerbsError> {
        // SAFETY: `Registration::new` needs valid memory, which the caller guarantees, and a domain that outlives it,
        // which the region keeps.
        let registration = unsafe { Registration::new(domain, memory, access) }?;
        Ok(Self { registration, _domain: Arc::clone(domain) })
    }

    /// Returns the key for the local device.
    pub(super) fn local_key(&self) -> u32 {
        self.registration.region().lkey
    }

    /// Returns the address and the key for a peer.
    pub(super) fn remote(&self) -> RemoteMemory {
        let region = self.registration.region();
        RemoteMemory { address: region.addr as u64, key: region.rkey }
    }
}
