//! Request routing: finds the worker on which a request is expected to finish first.
//!
//! The crate is pure: it has no clock, files, sockets or tasks. The caller passes in events of engines, reports of
//! workers, chains of block hashes and the current time.
//!
//! ```text
//! events of engines ──► events ──► catalog (index) ──┐ prefix that each worker holds
//! replicas in the directory ──► stored ──────────────┼──► placement ──► worker
//! reports of workers ──► workers (cost) ─────────────┘ speed and load of each worker
//! ```
//!
//! | module | contents |
//! |---|---|
//! | [`events`] | decodes the KV cache events of engines, and puts them in order |
//! | [`catalog`] | the workers of each partition, and the blocks that each worker holds |
//! | `index` | the concurrent prefix index behind the catalog |
//! | [`stored`] | the keys under which engines store a prompt, and the prefix of it that the nodes have |
//! | `cost` | models for the duration of prefills, decoding steps and transfers |
//! | [`placement`] | chooses a worker by its expected cost, and keeps reservations |
//! | [`workers`] | speed, load and sessions of workers; the entry point for placements |
//! | [`queue`] | the gateway's queue, which decides when a request is placed |
//!
//! Read [`events::EventStream`], [`catalog::Catalog`] and [`workers::Fleet`] first. The index can be used alone:
//!
//! ```
//! use hearth_router::{Member, PrefixIndex, PrefixMatches};
//!
//! let index = PrefixIndex::new([1, 2]);
//! index.add(Member(0), None, &[10, 20, 30])?;
//!
//! let mut matches = PrefixMatches::new(1);
//! index.find(&[10, 20, 99], &mut matches);
//! assert_eq!(matches.prefix_len(Member(0)), 2);
//! # Ok::<(), hearth_router::IndexError>(())
//! ```

pub mod catalog;
mod cost;
pub mod events;
mod index;
mod keyed_hash;
pub mod placement;
pub mod planted_bugs;
pub mod queue;
pub mod stored;
mod sync;
pub mod workers;

pub use index::{
    AddResult, EvictionCandidate, IndexError, IndexStats, Member, PrefixIndex, PrefixMatches, RemoveResult,
};
