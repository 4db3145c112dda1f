//! The transports: for each, how a node accepts connections and how a client establishes them.

pub(crate) mod rdma;
pub(crate) mod shm;
pub(crate) mod tcp;
