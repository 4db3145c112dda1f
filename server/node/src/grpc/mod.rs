//! gRPC services for cluster metadata, and authorization for all gRPC calls.

mod admin;
pub(crate) mod auth;
mod claims;
mod directory;
mod operate;
mod retention;
pub(crate) mod unknown_method;

pub(crate) use self::claims::ClaimService;
pub(crate) use self::directory::DirectoryService;
pub(crate) use self::operate::OperateService;
pub(crate) use self::retention::RetentionService;
