//! Client memory registered with one RDMA device, shared by all connections through that device.
#![allow(unsafe_code)] // Keeps memory for as long as it is registered.

use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::AsFd;
use std::ptr::NonNull;
use std::sync::Arc;

use hearth_proto::frame::RemoteMemory;
use parking_lot::RwLock;

use crate::drivers::verbs::{Access, MemoryRegion, ProtectionDomain, RegionPieces, VerbsError};
use crate::gpu::{Gpu, Ring, RingSlot};
use crate::shm::StagingMemory;

/// A device, and the memory that nodes may access through it.
pub(crate) struct RegisteredDevice {
    domain: Arc<ProtectionDomain>,
    /// `None` on a node, which exposes its arena instead.
    staging: Option<RegisteredStaging>,
    rings: RwLock<Vec<RegisteredRing>>,
}

/// Staging memory with its regions. The regions are the first field, so that they are dropped before the memory.
struct RegisteredStaging {
    /// One region for each of the [`RegionPieces`].
    regions: Vec<MemoryRegion>,
    memory: Arc<StagingMemory>,
}

/// The ring of a GPU with its region. The region is the first field, so that it is dropped before the ring.
struct RegisteredRing {
    region: MemoryRegion,
    ring: Arc<Ring>,
}

impl RegisteredDevice {
    /// Opens the RDMA device that has the local address `address`. No memory is registered with it yet.
    pub(crate) fn open(address: SocketAddr) -> Result<Self, VerbsError> {
        Ok(Self { domain: ProtectionDomain::at(address)?, staging: None, rings: RwLock::default() })
    }

    pub(crate) fn domain(&self) -> &Arc<ProtectionDomain> {
        &self.domain
    }

    /// Registers the client's staging memory with this device, so that nodes can read and write it. Large memory is
    /// registered in several pieces, because some NICs limit the size of a region.
    pub(crate) fn add_staging(&mut self, staging: Arc<StagingMemory>) -> Result<(), VerbsError> {
        staging.prepare_for_registration();
        let memory = staging.mapping().memory();
        let pieces = RegionPieces { len_bytes: memory.len() };
        let mut regions = Vec::new();
        for index in 0..pieces.count() {
            let offsets = pieces.range(index);
            // SAFETY: `add` needs an offset within the memory, which a piece has.
            let start = unsafe { memory.cast::<u8>().add(offsets.start) };
            let piece = NonNull::slice_from_raw_parts(start, offsets.len());
            // SAFETY: `register` needs valid memory, which is kept with the region. A node accesses only the buffers that
            // a request names, and their bytes count only with a checksum that was computed after they were copied.
            let region = unsafe { MemoryRegion::register(&self.domain, piece, Access::PeerReadsAndWrites) }?;
            regions.push(region);
        }
        self.staging = Some(RegisteredStaging { regions, memory: staging });
        Ok(())
    }

    /// Registers this node's arena, which lies at `addresses`, so that other nodes can read copies of blocks from it.
    pub(crate) fn add_arena(&mut self, addresses: Range<usize>) -> Result<(), VerbsError> {
        self.domain.set_arena(addresses, Access::PeerReads);
        self.domain.register_arena()
    }

    /// Registers the ring of `gpu` with this device, so that nodes can write blocks directly into the GPU. A failure is
    /// logged and recorded in the GPU's paths. Blocks for that GPU then pass through staging memory on this device, and
    /// other devices are not affected.
    pub(crate) fn add_gpu(&self, gpu: &Gpu) {
        let ring = Arc::clone(gpu.remote_ring());
        let dmabuf = ring.region.dmabuf();
        let fd = dmabuf.as_ref().ok().map(AsFd::as_fd);
        // SAFETY: `register_gpu` needs allocated memory, which is kept with the region. The descriptor refers to it.
        let registered =
            unsafe { MemoryRegion::register_gpu(&self.domain, ring.region.address, ring.region.len, fd) };

        match registered {
            Ok(region) => {
                gpu.paths().record_ring_registration();
                self.rings.write().push(RegisteredRing { region, ring });
            }
            Err(error) => {
                let device = self.domain.device_name();
                let export_problem = match dmabuf {
                    Ok(_) => String::new(),
                    Err(export_error) => format!(", and {export_error}"),
                };
                gpu.paths().record_ring_refusal(format!(
                    "{device} cannot register memory of the GPU ({error}){export_problem}; use a NIC on the GPU's PCI \
                     switch, and install NVIDIA's open kernel modules with Linux 5.12 and rdma-core 34 or newer, \
                     or run `modprobe nvidia-peermem`"
                ));
            }
        }
    }

    pub(super) fn staging(&self) -> Option<&Arc<StagingMemory>> {
        self.staging.as_ref().map(|staging| &staging.memory)
    }

    /// Returns the ring of a GPU if nodes may write there: this device has registered the ring, and GPUDirect is
    /// neither disabled nor paused.
    pub(super) fn ring_of<'a>(&self, gpu: &'a Gpu) -> Option<&'a Arc<Ring>> {
        let ring = gpu.remote_ring();
        let rings = self.rings.read();
        let is_registered = rings.iter().any(|registered| Arc::ptr_eq(&registered.ring, ring));
        if is_registered && gpu.paths().allows_gpudirect() { Some(ring) } else { None }
    }

    /// Returns the address and the key with which a node's RDMA device accesses `bytes`. Returns `None` unless the bytes lie
    /// in registered memory: a client's staging memory, or a node's arena.
    pub(super) fn remote_bytes(&self, bytes: &[u8]) -> Option<RemoteMemory> {
        let Some(staging) = &self.staging else { return self.domain.arena_remote(bytes) };
        let offset = staging.memory.offset_of(bytes)?;
        let region = staging.regions.get(RegionPieces::index_of(offset))?;
        Some(region.remote(bytes.as_ptr().addr() as u64))
    }

    /// Returns the address and the key with which a node's RDMA device writes to a slot of a GPU's ring. Returns `None`
    /// if this device has not registered that ring.
    pub(super) fn remote_slot(&self, slot: &RingSlot) -> Option<RemoteMemory> {
        let rings = self.rings.read();
        let registered = rings.iter().find(|registered| slot.is_in(&registered.ring))?;
        Some(registered.region.remote(slot.address()))
    }
}
