//! Safe wrappers for device libraries, and bookkeeping for the memory registered with them.

pub(crate) mod counters;
pub(crate) mod cuda;
pub(crate) mod nccl;
pub(crate) mod range_pool;
pub(crate) mod verbs;
