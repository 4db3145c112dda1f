//! Request and discovery errors. A store failure is a miss, not an error.

use hearth_proto::limits::{BLOCK_BYTES_MAX, CHAIN_BLOCKS_MAX, LOOKUP_BLOCKS_MAX, RETENTION_MS_MAX};
use hearth_proto::{Classified, ClusterId, ClusterLabel, ErrorKind, IdError, NodeId, Tier};

use crate::health::{NodeFailures, SeedConflict};

/// An invalid request. Fix it; retrying cannot succeed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The chain has no blocks.
    #[error("the chain is empty: name at least one block")]
    EmptyChain,
    /// The chain has too many blocks.
    #[error("the chain has {count} blocks and the limit is {CHAIN_BLOCKS_MAX}; split it")]
    ChainTooLong {
        /// Blocks in the chain.
        count: usize,
    },
    /// The runs of a lookup have too many blocks.
    #[error("the lookup has {count} blocks and the limit is {LOOKUP_BLOCKS_MAX}; split it")]
    LookupTooLong {
        /// Blocks in all runs, with each part counted.
        count: usize,
    },
    /// A block is larger than the limit.
    #[error("block {index} has {len} bytes and the limit is {BLOCK_BYTES_MAX}; use fewer tokens per block")]
    BlockTooLarge {
        /// Position of the offending block in the request.
        index: usize,
        /// Length of the offending block in bytes.
        len: usize,
    },
    /// A block has no bytes.
    #[error("block {index} is empty: a block has at least one byte")]
    BlockEmpty {
        /// The block's position in the request.
        index: usize,
    },
    /// A position is outside the chain.
    #[error("block {index} is not in the chain, which has {count} blocks")]
    OutsideChain {
        /// The requested position.
        index: usize,
        /// Blocks in the chain.
        count: usize,
    },
    /// A retention lasts longer than the limit.
    #[error(
        "the retention lasts {duration_ms} ms and the limit is {RETENTION_MS_MAX}; omit the duration for no expiry"
    )]
    RetentionTooLong {
        /// The requested duration in milliseconds.
        duration_ms: u64,
    },
    /// Blocks cannot be prefetched to this tier.
    #[error("blocks cannot be prefetched to the tier {tier}; use host or nvme")]
    PrefetchTier {
        /// The requested tier.
        tier: Tier,
    },
    /// The cluster has no such node.
    #[error("the cluster has no node {node} that is up; `hearth nodes` lists them")]
    UnknownNode {
        /// The requested node.
        node: NodeId,
    },
    /// A malformed identifier.
    #[error(transparent)]
    Id(#[from] IdError),
}

impl Classified for RequestError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::FixRequest
    }
}

/// No cluster node could be found.
#[derive(Debug, thiserror::Error)]
pub enum DiscoveryError {
    /// The configuration has no address.
    #[error("the configuration has no node address; add the HOST:PORT of a node's --listen")]
    NoSeed,
    /// An address is malformed.
    #[error("{seed:?} is not an address; write the HOST:PORT of a node's --listen")]
    BadSeed {
        /// The text given.
        seed: String,
    },
    /// No node responded in time.
    #[error("cannot reach {0}")]
    Unreachable(NodeFailures),
    /// The node refuses this client's certificate, or the client refuses the node's certificate.
    #[error("cannot connect to {seed}: {refusal}")]
    Certificate {
        /// The address tried first.
        seed: String,
        /// The problem and the fix.
        refusal: hearth_tls::CertificateRefusal,
    },
    /// The cluster refuses this client. The detail states the fix.
    #[error("{seed} refuses this client: {detail}")]
    Refused {
        /// The address.
        seed: String,
        /// The message of the node.
        detail: String,
    },
    /// The nodes belong to another cluster than the configured one.
    #[error("{seed} belongs to cluster {found}, not {wanted}; correct the address or the cluster id")]
    OtherCluster {
        /// The address.
        seed: String,
        /// The cluster of the node.
        found: ClusterLabel,
        /// The configured cluster.
        wanted: ClusterId,
    },
    /// The seeds belong to two clusters.
    #[error(transparent)]
    TwoClusters(Box<SeedConflict>),
}

impl Classified for DiscoveryError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::NoSeed
            | Self::BadSeed { .. }
            | Self::Certificate { .. }
            | Self::Refused { .. }
            | Self::TwoClusters(_)
            | Self::OtherCluster { .. } => ErrorKind::FixRequest,
            Self::Unreachable(_) => ErrorKind::Retry,
        }
    }
}

/// A lookup got no response, or none with the required freshness.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    /// The node cannot reach the required freshness in time. Retry, or accept a response of any age.
    #[error("{address} cannot respond with the required freshness: {problem}")]
    NotFresh {
        /// The node that was asked last.
        address: String,
        /// The message of the node.
        problem: String,
    },
    /// The cluster refuses this client. The detail states the fix.
    #[error("{address} refuses this client: {detail}")]
    Refused {
        /// The node that was asked last.
        address: String,
        /// The message of the node.
        detail: String,
    },
    /// No node responded in time.
    #[error("no node of the cluster responded to the lookup: {0}")]
    Unanswered(NodeFailures),
}

impl Classified for LookupError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Refused { .. } => ErrorKind::FixRequest,
            Self::NotFresh { .. } | Self::Unanswered(_) => ErrorKind::Retry,
        }
    }
}

/// A node did not report its status.
#[derive(Debug, thiserror::Error)]
#[error("{address} did not respond: {problem}")]
pub struct StatusError {
    /// The address of the node.
    pub address: String,
    /// The cause.
    pub problem: String,
}

impl Classified for StatusError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Retry
    }
}
