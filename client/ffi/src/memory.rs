//! Access to memory that an engine owns.

use std::convert::Infallible;

use bytes::Bytes;
use hearth_client::{EngineBuf, Gpu, ScatterList, Snapshot};
use tokio::sync::mpsc;

/// The caller's memory for one block.
pub trait BlockMemory: Send + 'static {
    /// Returns the length of the memory in bytes, which must equal the length of the block.
    fn block_bytes(&self) -> usize;

    /// The GPU with the memory, from [`JobClient::gpu`](crate::JobClient::gpu); `None` for host memory.
    fn gpu(&self) -> Option<&Gpu> {
        None
    }

    /// Whether [`into_payload`](Self::into_payload) copies the bytes.
    fn is_copied(&self) -> bool;

    /// Gives a get write access to the memory. The access is revoked before `self` is dropped.
    fn lease(&mut self) -> EngineBuf;

    /// Returns the bytes to send, without a copy if the memory stays valid. A payload that refers to the
    /// memory must own `payload_lease`, which is then dropped after the last read. `None` if the job has
    /// ended.
    fn into_payload(self, payload_lease: PayloadLease) -> Option<Payload>;
}

/// The payload of a block to put.
#[derive(Debug)]
pub enum Payload {
    /// Bytes in host memory.
    Host(Bytes),
    /// Bytes on a GPU, of which a snapshot is taken.
    Gpu(Gpu, ScatterList),
    /// Bytes that a GPU is copying to staging memory.
    Snapshot(Snapshot),
}

/// Returns the distinct GPUs of some memory.
pub(crate) fn gpus_of<M: BlockMemory>(memory: &[M]) -> Vec<Gpu> {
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
pub struct PayloadLease {
    _lease: mpsc::Sender<Infallible>,
}

/// Waits for all clones of a [`PayloadLease`] to be dropped.
pub(crate) struct PayloadRelease(mpsc::Receiver<Infallible>);

pub(crate) fn payload_lease() -> (PayloadLease, PayloadRelease) {
    let (payload_lease, free) = mpsc::channel(1);
    (PayloadLease { _lease: payload_lease }, PayloadRelease(free))
}

impl PayloadRelease {
    pub(crate) async fn wait(&mut self) {
        let _closed = self.0.recv().await;
    }
}
