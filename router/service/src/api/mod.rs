//! Implementation of the `Router` service, shared by gRPC and JSON.

mod chain;
mod explain;
mod grpc;
mod holdings;
mod json;
mod lookup;
mod place;
mod reasons;
mod report;

pub(crate) use self::grpc::RouterApi;
pub(crate) use self::json::routes;
