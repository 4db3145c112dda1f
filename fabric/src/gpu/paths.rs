//! The paths on which blocks reach a GPU, and which of them are in use.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

/// GPUDirect is given up after this many corrupt blocks or failed connections without an intact block. A single failure may
/// be that of a node.
const FAILURES_MAX: u32 = 8;

/// How a block reaches the ring of a GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GpuPath {
    /// The RDMA device beside the GPU copies the block from the arena of a node on this host into the ring.
    Loopback,
    /// CPUs copy the block from the arena of a node on this host into pinned memory, which the copy engine reads.
    Shm,
    /// The RDMA device of a node writes into the ring.
    GpuDirect,
    /// The RDMA device of a node writes into staging memory, which the copy engine reads.
    RdmaHost,
    /// A CPU copies the block from a socket into staging memory, which the copy engine reads.
    Tcp,
}

impl GpuPath {
    /// All paths, in the order of preference.
    pub const ALL: [Self; 5] = [Self::Loopback, Self::Shm, Self::GpuDirect, Self::RdmaHost, Self::Tcp];

    /// Returns the name for output and metric labels.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Loopback => "loopback",
            Self::Shm => "shm",
            Self::GpuDirect => "gpudirect",
            Self::RdmaHost => "rdma_host",
            Self::Tcp => "tcp",
        }
    }
}

/// The use of the paths of one GPU.
#[derive(Default)]
pub struct GpuPaths {
    loaded_bytes: [AtomicU64; GpuPath::ALL.len()],
    direct_failures: AtomicU32,
    direct_problem: OnceLock<String>,
    /// Why the first RDMA device that could not register the ring has failed.
    ring_refusal: OnceLock<String>,
    /// At least one RDMA device has registered the ring.
    is_ring_registered: AtomicBool,
}

impl GpuPaths {
    /// Returns the bytes of the blocks that have arrived intact on a path.
    pub fn loaded_bytes(&self, path: GpuPath) -> u64 {
        self.loaded_bytes[path as usize].load(Ordering::Relaxed)
    }

    /// Returns why GPUDirect is not used, and how to fix that; `None` if nothing is known against it.
    pub fn gpudirect_problem(&self) -> Option<&str> {
        self.direct_problem.get().map(String::as_str).or(self.ring_problem())
    }

    /// Returns the refusal of an RDMA device to register the ring, unless another device has registered it.
    fn ring_problem(&self) -> Option<&str> {
        self.ring_refusal
            .get()
            .filter(|_| !self.is_ring_registered.load(Ordering::Relaxed))
            .map(String::as_str)
    }

    /// Records that an RDMA device has registered the ring.
    pub(crate) fn record_ring_registration(&self) {
        self.is_ring_registered.store(true, Ordering::Relaxed);
    }

    /// Records and logs why an RDMA device cannot register the ring.
    pub(crate) fn record_ring_refusal(&self, reason: String) {
        tracing::warn!("gpu: RDMA through this device passes through host memory: {reason}");
        self.ring_refusal.get_or_init(|| reason);
    }

    /// Makes all later RDMA transfers pass through staging memory. The first reason is kept and logged.
    pub fn disable_gpudirect(&self, reason: &str) {
        if self.direct_problem.set(reason.to_owned()).is_ok() {
            tracing::warn!("gpu: RDMA passes through host memory: {reason}");
        }
    }

    /// Records a block of `len` bytes whose checksum the kernel has computed, or that has not arrived.
    pub(crate) fn record(&self, path: GpuPath, len: usize, is_intact: bool) {
        if is_intact {
            self.loaded_bytes[path as usize].fetch_add(len as u64, Ordering::Relaxed);
        } else if path == GpuPath::GpuDirect
            && self.loaded_bytes(path) == 0
            && self.direct_failures.fetch_add(1, Ordering::Relaxed) + 1 >= FAILURES_MAX
        {
            self.disable_gpudirect(
                "no block that the RDMA device was to write to the GPU has arrived intact; turn off ACS and the translation of \
                 the IOMMU (iommu=pt) between them",
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpudirect_is_given_up_only_if_it_has_never_worked() {
        for has_worked in [false, true] {
            let paths = GpuPaths::default();
            paths.record(GpuPath::GpuDirect, 1, has_worked);
            (0..FAILURES_MAX).for_each(|_| paths.record(GpuPath::GpuDirect, 1, false));
            assert_eq!(paths.gpudirect_problem().is_none(), has_worked);
        }
    }
}
