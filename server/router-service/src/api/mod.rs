//! Implementation of the `Router` service, shared by gRPC and JSON, and of the `Engines` service.

mod chain;
mod engines;
mod explain;
mod grpc;
mod json;
mod lookup;
mod place;
mod reasons;
mod report;
mod stored;

pub(crate) use self::engines::EnginesApi;
pub use self::explain::EXPLAIN_TIMEOUT;
pub(crate) use self::grpc::RouterApi;
pub(crate) use self::json::routes;
pub(crate) use self::stored::{StoreMatches, StoreQuery};
