//! The `Router` service implementation, shared by gRPC and JSON, and the `Engines` service.

mod causes;
mod chain;
mod engines;
mod explain;
mod grpc;
mod hints;
mod json;
mod lookup;
mod lookup_result;
mod place;
mod stored;

pub(crate) use self::causes::MissCauses;
pub(crate) use self::engines::EnginesApi;
pub use self::explain::EXPLAIN_TIMEOUT;
pub(crate) use self::explain::Explainer;
pub(crate) use self::grpc::RouterApi;
pub(crate) use self::hints::Hinter;
pub(crate) use self::json::routes;
pub(crate) use self::lookup::PrefixLookup;
pub(crate) use self::place::Placer;
pub(crate) use self::stored::{StoreLookup, StoreMatches, StoreQuery, WorkerStore};
