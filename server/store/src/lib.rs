//! A node's block store: a DRAM arena, NVMe slabs, and an index over both.
//!
//! A caller puts a block into an arena slot. The block is readable there immediately, and the store then writes it to NVMe. A
//! get finds the block in the arena or reads it back from NVMe. Every record carries its id, length, generation and
//! checksums; a record that does not match the index is a miss, never wrong bytes (INV-BYTES). The store is not aware of the
//! cluster. It queues a [`hearth_proto::BlockDelta`] for every replica that it gains or loses, and its caller reports them.
//!
//! ```
//! use std::time::{Duration, Instant};
//!
//! use hearth_proto::{AckLevel, BlockId, BlockKey, BlockKind, NamespaceId, Retention};
//! use hearth_store::{PutMeta, Store, StoreConfig};
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let (store, _) = Store::open(StoreConfig::in_memory(1 << 27))?;
//!     let id = BlockId { namespace: NamespaceId(0), key: BlockKey([7; 32]) };
//!     let deadline = Instant::now() + Duration::from_secs(1);
//!
//!     let mut slot = store.reserve(5, deadline).await?;
//!     slot.copy_from_slice(b"hello");
//!     let crc32 = crc32fast::hash(&slot);
//!     let meta = PutMeta { crc32, retention: Retention::default(), depth: 0, kind: BlockKind::Segment };
//!     store.put(id, slot, meta, AckLevel::Host, deadline).await?;
//!
//!     let lease = store.get_host(&id).ok_or("the block is not in the arena")?;
//!     assert_eq!(&*lease, b"hello");
//!     Ok(())
//! }
//! ```
//!
//! Start with three types: [`Store`] has the whole API, [`SlotMut`] is the memory that a caller fills for a put, and
//! [`Lease`] gives read access to a block's bytes.
//!
//! ```text
//! store/     the public API: configuration, gets, puts; recovery/ opens a store
//! tiers/     state that callers and threads share; adds blocks to the tiers and removes them
//! arena/     the DRAM tier's memory: extents, slots, leases, NUMA nodes
//! nvme/      devices, disk formats, the volume of all slabs, the RocksDB index (disk_index/)
//! index/     the in-memory index and the eviction history
//! eviction/  the eviction order
//! writer/    the durability thread: writes blocks and commits on-disk index changes
//! sync/      locks, the clock, the durability thread's message queue
//! sim/       a deterministic simulation of the store, for tests (feature `sim`)
//! ```
//!
//! Callers run on tokio and do not perform disk I/O. Each slab has a disk thread that owns an io_uring, or a blocking thread
//! pool where the system forbids io_uring. The durability thread and the RocksDB index thread serve all slabs.
//!
//! Every `async` method is cancel safe. Dropping a call leaks no slot, and memory that the kernel uses stays allocated until
//! the transfer completes.

mod arena;
mod error;
mod eviction;
mod index;
mod nvme;
#[doc(hidden)]
pub mod planted_bugs;
#[cfg(feature = "sim")]
#[doc(hidden)]
pub mod sim;
mod store;
mod sync;
mod tiers;
mod writer;

pub use arena::{Lease, NumaNode, SlotMut};
pub use error::{CapacityError, DeviceError, GetError, OpenError, PinError, PutError, ReserveError};
pub use index::{EvictionReason, EvictionRecord, LocalTier, NamespaceStats};
pub use nvme::device::DiskDriver;
pub use nvme::drive::DriveFault;
pub use nvme::format::codec::Compression;
pub use nvme::slab_register::FormerSlab;
pub use store::{
    AgedBlock, BlockCopy, EraseError, GetOutcome, LastTier, MissReason, NvmeConfig, PutMeta, PutOrigin,
    PutOutcome, RecoveryReport, RepeatedPut, Scrub, SlabConfig, Store, StoreConfig, Tiers,
};
pub use tiers::RemoteReplicas;
pub use tiers::deltas::DeltaStatus;
#[doc(hidden)]
pub use tiers::model;
pub use tiers::nvme::write::WriteCause;
pub use tiers::stats::StoreStats;
