//! Operations on the blocks of a chain: lookup, get, put, remove, demote, retain, prefetch, and a probe that measures transports.

mod change;
mod get;
mod gpu_probe;
mod lookup;
mod prefetch;
mod probe;
mod put;
mod retain;

pub use change::ChangeResult;
pub use get::{GetOptions, GetResult, Hit, MissReason};
pub use gpu_probe::GpuProbe;
pub use lookup::{Freshness, LookupResult, LookupSource, Replica};
pub use prefetch::{PrefetchResult, PrefetchTarget};
pub use probe::{ProbeError, ProbeOptions, TransportProbe, TransportSpeed};
pub use put::{NotStoredReason, PutBlock, PutOptions, PutResult};
