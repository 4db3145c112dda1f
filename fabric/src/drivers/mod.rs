//! Safe wrappers of the libraries of devices, and the bookkeeping of memory that is registered with them.

pub(crate) mod counters;
pub(crate) mod cuda;
pub(crate) mod nccl;
pub(crate) mod range_pool;
pub(crate) mod verbs;
