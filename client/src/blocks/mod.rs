//! Operations on a chain's blocks: lookup, get, put, remove, demote, retain, prefetch, and probes.

mod change;
mod diagnostics;
mod get;
mod gpu_probe;
mod locations;
mod lookup;
mod prefetch;
mod probe;
mod put;
mod retain;
mod store_probe;

pub(crate) use change::BlockChanger;
pub use change::ChangeResult;
pub use diagnostics::Diagnostics;
pub(crate) use get::{BlockReader, LocalNodeFetcher};
pub use get::{GetOptions, GetResult, Hit, MissReason};
pub use gpu_probe::GpuProbe;
pub use locations::BlockLocations;
pub(crate) use lookup::BlockLocator;
pub use lookup::{Freshness, LookupResult, LookupRun, LookupSource, Replica};
pub(crate) use prefetch::Prefetcher;
pub use prefetch::{PrefetchResult, PrefetchTarget};
pub use probe::{ProbeError, ProbeOptions, TransportProbe, TransportSpeed};
pub(crate) use put::BlockWriter;
pub use put::{NotStoredReason, PutBlock, PutOptions, PutResult};
pub(crate) use retain::RetentionSetter;
pub(crate) use store_probe::StoreProbe;
