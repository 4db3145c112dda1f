//! Block memory, which Python objects own and jobs access without the GIL.
#![allow(unsafe_code)] // Accesses the memory without the interpreter's lock.

use std::convert::Infallible;
use std::ptr::NonNull;
use std::slice;

use bytes::Bytes;
use hearth_client::{EngineBuf, Gpu, ScatterList, Snapshot};
use pyo3::{Py, PyAny};
use tokio::sync::mpsc;

/// The caller's memory for one block: one or more pieces, in the order of the block's bytes.
pub(crate) enum BlockMemory {
    Host(Vec<HostMemory>),
    Gpu(Gpu, ScatterList),
    /// Bytes that a GPU is copying to staging memory. Only a put accepts them.
    Snapshot(Snapshot),
}

impl BlockMemory {
    /// Returns the memory's length in bytes, which must equal the block length.
    pub(crate) fn block_bytes(&self) -> usize {
        match self {
            Self::Host(pieces) => pieces.iter().map(|piece| piece.len).sum(),
            Self::Gpu(_, list) => list.len(),
            Self::Snapshot(snapshot) => snapshot.block_bytes(),
        }
    }

    /// Returns the number of bytes that a put copies before it sends the block.
    pub(super) fn copied_bytes(&self) -> usize {
        match self {
            Self::Host(pieces) if pieces.len() == 1 => 0,
            Self::Host(_) | Self::Gpu(..) => self.block_bytes(),
            Self::Snapshot(_) => 0,
        }
    }

    /// Gives a get write access to the memory. The job revokes the access before it drops the memory.
    pub(super) fn lease(&mut self) -> EngineBuf {
        match self {
            Self::Host(pieces) => {
                let pieces = pieces
                    .iter()
                    .map(|piece| NonNull::slice_from_raw_parts(piece.start, piece.len))
                    .collect();
                // SAFETY: the exports keep the memory in place until the job ends, and the job revokes this
                // buffer first. The memory was checked for write access, and the documentation forbids Python
                // code to use it until then.
                unsafe { EngineBuf::new(pieces) }
            }
            Self::Gpu(gpu, list) => {
                EngineBuf::on_gpu(gpu, list.clone()).expect("the memory was checked when it was created")
            }
            Self::Snapshot(_) => unreachable!("a get accepts no snapshot"),
        }
    }

    fn gpu(&self) -> Option<&Gpu> {
        match self {
            Self::Host(_) | Self::Snapshot(_) => None,
            Self::Gpu(gpu, _) => Some(gpu),
        }
    }
}

/// Contiguous host memory of a Python object. The object keeps it in place while this value exists.
pub(crate) struct HostMemory {
    start: NonNull<u8>,
    len: usize,
    /// Prevents the object from freeing or moving its memory. If it is dropped without the interpreter's
    /// lock, PyO3 releases it when the lock is next acquired.
    _export: Py<PyAny>,
}

// SAFETY: the memory is not bound to a thread, and any thread may drop `_export`.
unsafe impl Send for HostMemory {}
// SAFETY: as above, and shared references only allow reads.
unsafe impl Sync for HostMemory {}

impl HostMemory {
    /// Refers to `len` bytes at `start`.
    ///
    /// # Safety
    /// The bytes are valid while `export` exists. They are writable if the memory is used for a get.
    pub(crate) unsafe fn new(start: NonNull<u8>, len: usize, export: Py<PyAny>) -> Self {
        Self { start, len, _export: export }
    }

    fn bytes(&self) -> &[u8] {
        // SAFETY: the export keeps `len` bytes at `start` readable. If Python code violates the documentation
        // and writes to them during a put, the node rejects the block, because its checksum was computed
        // before.
        unsafe { slice::from_raw_parts(self.start.as_ptr(), self.len) }
    }
}

/// Returns a block's bytes in host memory. A single piece is not copied: the payload then holds a clone of `lease` until its
/// last read.
pub(super) fn host_payload(mut pieces: Vec<HostMemory>, lease: &PayloadLease) -> Bytes {
    if pieces.len() == 1 {
        return Bytes::from_owner(PayloadOwner { piece: pieces.remove(0), _lease: lease.clone() });
    }
    let slices: Vec<&[u8]> = pieces.iter().map(HostMemory::bytes).collect();
    slices.concat().into()
}

/// Memory that a block is sent from, without a copy.
struct PayloadOwner {
    piece: HostMemory,
    _lease: PayloadLease,
}

impl AsRef<[u8]> for PayloadOwner {
    fn as_ref(&self) -> &[u8] {
        self.piece.bytes()
    }
}

/// Returns the distinct GPUs of some memory.
pub(super) fn gpus_of(memory: &[BlockMemory]) -> Vec<Gpu> {
    let mut gpus: Vec<Gpu> = Vec::new();
    for gpu in memory.iter().filter_map(BlockMemory::gpu) {
        if !gpus.contains(gpu) {
            gpus.push(gpu.clone());
        }
    }
    gpus
}

/// Marks the memory of a payload as in use until all clones are dropped.
#[derive(Clone)]
pub(super) struct PayloadLease {
    /// Sends nothing. The channel closes when the last sender is dropped.
    _sender: mpsc::Sender<Infallible>,
}

/// Waits for all clones of a [`PayloadLease`] to be dropped.
pub(super) struct PayloadRelease {
    receiver: mpsc::Receiver<Infallible>,
}

/// Returns a new lease, and a handle to wait for its release.
pub(super) fn payload_lease() -> (PayloadLease, PayloadRelease) {
    let (sender, receiver) = mpsc::channel(1);
    (PayloadLease { _sender: sender }, PayloadRelease { receiver })
}

impl PayloadRelease {
    pub(super) async fn wait(&mut self) {
        let _closed = self.receiver.recv().await;
    }
}
