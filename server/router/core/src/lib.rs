//! Request routing: finds the worker on which a request is expected to finish first.
//!
//! The crate is pure: it has no clock, files, sockets or tasks. The caller passes in engine events, worker reports, block
//! hash chains and the current time.
//!
//! ```text
//! events of engines ──► events ──► catalog (index) ──┐ prefix that each worker holds
//! replicas in the directory ──► stored ──────────────┼──► placement ──► worker
//! reports of workers ──► workers (cost) ─────────────┘ speed and load of each worker
//! ```
//!
//! | module | contents |
//! |---|---|
//! | [`events`] | decodes engines' KV cache events, and puts them in order |
//! | [`catalog`] | each partition's workers, and the blocks that each worker holds |
//! | `index` | the concurrent prefix index behind the catalog |
//! | [`stored`] | the keys under which engines store a prompt, and the prefix that the nodes hold |
//! | `cost` | latency models for prefills, decode steps and transfers |
//! | [`placement`] | chooses a worker by its expected cost, and keeps reservations |
//! | [`workers`] | worker speed, utilization and sessions; the entry point for placements |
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
