//! Tests of nodes that join, leave, stop and fail.

mod autoscaler;
mod detached;
mod faults;
mod identity;
mod lifecycle;
mod membership;
mod quorum;
mod recovery;
mod shutdown;
mod storage_nodes;
mod two_clusters;
