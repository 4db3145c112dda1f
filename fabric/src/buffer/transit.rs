//! Registered memory through which a block passes from a node's RDMA device to its destination.

use crate::drivers::verbs::WithheldMemory;
use crate::gpu::RingSlot;
use crate::shm::StagingBuf;

/// Memory of this library that an RDMA device can write to.
pub(crate) enum TransitMemory {
    /// A buffer of the client's staging memory.
    Staged(StagingBuf),
    /// A slot of the ring in a GPU's memory.
    InRing(RingSlot),
}

/// Memory for one block in an RDMA get.
///
/// *Invariants* (INV-FENCE): memory that a node may still write to is not reused. If the slot is dropped before the node has
/// confirmed its last write, the memory is withheld until the connection's queue pair is destroyed.
pub(crate) struct TransitSlot {
    /// `None` after it was taken out.
    memory: Option<TransitMemory>,
    /// Keeps memory until the queue pair of the connection was destroyed.
    withheld: WithheldMemory,
    /// Whether the node was asked to write to the slot.
    is_exposed: bool,
}

impl TransitSlot {
    /// Wraps the memory for one block. `withheld` belongs to the connection of the get, and receives the memory if the
    /// slot is dropped while the node may still write there.
    pub(crate) fn new(memory: TransitMemory, withheld: WithheldMemory) -> Self {
        Self { memory: Some(memory), withheld, is_exposed: false }
    }

    /// Records that a get names this slot to the node. From now on, dropping the slot withholds its memory instead of
    /// freeing it.
    pub(crate) fn expose(&mut self) {
        self.is_exposed = true;
    }

    /// Returns the memory, which is then no longer protected from reuse. Call this only if the node was never asked to
    /// write there, or has confirmed that it has stopped.
    pub(crate) fn into_memory(mut self) -> TransitMemory {
        self.memory.take().expect("only this method and `drop` take it")
    }
}

impl Drop for TransitSlot {
    fn drop(&mut self) {
        let Some(memory) = self.memory.take() else { return };
        if self.is_exposed {
            self.withheld.push(memory);
        }
    }
}

impl std::fmt::Debug for TransitMemory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Staged(_) => f.write_str("Staged"),
            Self::InRing(_) => f.write_str("InRing"),
        }
    }
}
