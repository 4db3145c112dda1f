//! Partition and worker keys.

use std::fmt;

use hearth_proto::limits::{BLOCK_TOKENS_MAX, PARTITION_NAME_BYTES_MAX};
use hearth_proto::{Classified, ErrorKind, NamespaceId};

/// Identifies a partition: a set of workers that can use each other's blocks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionKey {
    namespace: NamespaceId,
    model: Box<str>,
    tenant: Box<str>,
    lora: Option<Box<str>>,
    block_size: u32,
}

/// A partition as selected by a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionSelector<'a> {
    /// The caller's namespace. A query never finds a partition in another namespace (INV-TENANT).
    pub namespace: NamespaceId,
    /// Name of the model whose blocks the query searches.
    pub model: &'a str,
    /// Name of the tenant whose blocks the query searches.
    pub tenant: &'a str,
    /// The adapter; an empty name means none.
    pub lora: Option<&'a str>,
    /// Tokens per block. Optional if all the model's partitions have the same block size.
    pub block_size: Option<u32>,
}

/// Identifies a worker in a partition: one data-parallel rank of an instance.
///
/// Several publishers may report blocks for one worker. Each publisher's blocks are kept under a separate key, and queries
/// merge them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WorkerKey {
    instance: Box<str>,
    dp_rank: u32,
    publisher: u64,
}

/// An invalid name or block size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// A name is too long.
    #[error(
        "the name of the {what} has {len} bytes, but the limit is {PARTITION_NAME_BYTES_MAX}: shorten it"
    )]
    TooLong {
        /// The kind of object with this name.
        what: &'static str,
        /// The length of the name in bytes.
        len: usize,
    },
    /// A required name is empty.
    #[error("the {what} has no name: give it one")]
    Empty {
        /// The kind of object without a name.
        what: &'static str,
    },
    /// The block size is out of range.
    #[error("the block size is {block_size} tokens: use a size from 1 to {BLOCK_TOKENS_MAX}")]
    BlockSize {
        /// The block size found, in tokens.
        block_size: u32,
    },
}

impl Classified for KeyError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::FixRequest
    }
}

impl PartitionKey {
    /// Creates the key of a partition in the default namespace. An empty adapter name means no adapter. The empty tenant
    /// name is a tenant like any other.
    ///
    /// *Units*: `block_size` is in tokens.
    ///
    /// # Errors
    /// [`KeyError`]; the caller corrects the name or size.
    pub fn new(model: &str, tenant: &str, lora: Option<&str>, block_size: u32) -> Result<Self, KeyError> {
        if !(1..=BLOCK_TOKENS_MAX).contains(&block_size) {
            return Err(KeyError::BlockSize { block_size });
        }
        if model.is_empty() {
            return Err(KeyError::Empty { what: "model" });
        }
        let lora = lora.filter(|lora| !lora.is_empty());
        Ok(Self {
            namespace: NamespaceId::DEFAULT,
            model: check_name("model", model)?,
            tenant: check_name("tenant", tenant)?,
            lora: lora.map(|lora| check_name("adapter", lora)).transpose()?,
            block_size,
        })
    }

    /// Returns the key of the same partition in another namespace.
    #[must_use]
    pub fn in_namespace(self, namespace: NamespaceId) -> Self {
        Self { namespace, ..self }
    }

    /// Returns the namespace of the partition's workers.
    pub fn namespace(&self) -> NamespaceId {
        self.namespace
    }

    /// Returns the name of the model that this partition serves.
    pub fn model(&self) -> &str {
        &self.model
    }

    /// Returns the name of the routing group, which Mooncake calls a tenant. It divides the workers within a namespace.
    pub fn tenant(&self) -> &str {
        &self.tenant
    }

    /// Returns the adapter, if there is one.
    pub fn lora(&self) -> Option<&str> {
        self.lora.as_deref()
    }

    /// Returns the number of tokens in a block.
    pub fn block_size(&self) -> u32 {
        self.block_size
    }

    /// Returns all parts of the key except the block size.
    pub(super) fn family(&self) -> (NamespaceId, &str, &str, Option<&str>) {
        (self.namespace, &self.model, &self.tenant, self.lora())
    }
}

impl<'a> PartitionSelector<'a> {
    /// Returns all parts of the selector except the block size, for comparison with [`PartitionKey::family`].
    pub(super) fn family(&self) -> (NamespaceId, &'a str, &'a str, Option<&'a str>) {
        (self.namespace, self.model, self.tenant, self.lora.filter(|lora| !lora.is_empty()))
    }
}

impl WorkerKey {
    /// Creates a worker key.
    ///
    /// # Errors
    /// [`KeyError`]; the caller corrects the name.
    pub fn new(instance: &str, dp_rank: u32) -> Result<Self, KeyError> {
        if instance.is_empty() {
            return Err(KeyError::Empty { what: "instance" });
        }
        Ok(Self { instance: check_name("instance", instance)?, dp_rank, publisher: 0 })
    }

    /// Returns the key under which the catalog keeps the blocks that `publisher` reports for this worker. A publisher
    /// is a source of KV events, and may report ranks other than its own. Zero stands for the publisher that was
    /// registered with the worker.
    #[must_use]
    pub fn with_publisher(self, publisher: u64) -> Self {
        Self { publisher, ..self }
    }

    /// Returns instance and rank, which are equal for all publishers of a worker.
    pub(super) fn name(&self) -> (&str, u32) {
        (&self.instance, self.dp_rank)
    }

    /// Returns the worker's instance name.
    pub fn instance(&self) -> &str {
        &self.instance
    }

    /// Returns the worker's data-parallel rank within its instance.
    pub fn dp_rank(&self) -> u32 {
        self.dp_rank
    }
}

impl fmt::Display for PartitionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { namespace, model, tenant, lora, block_size } = self;
        if *namespace != NamespaceId::DEFAULT {
            write!(f, "namespace {namespace}, ")?;
        }
        write!(f, "model {model:?}, tenant {tenant:?}, ")?;
        if let Some(lora) = lora {
            write!(f, "adapter {lora:?}, ")?;
        }
        write!(f, "blocks of {block_size} tokens")
    }
}

impl fmt::Display for WorkerKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} rank {}", self.instance, self.dp_rank)
    }
}

/// Returns a copy of a name, unless it is too long. `what` is the kind of object with this name.
fn check_name(what: &'static str, name: &str) -> Result<Box<str>, KeyError> {
    if name.len() > PARTITION_NAME_BYTES_MAX {
        return Err(KeyError::TooLong { what, len: name.len() });
    }
    Ok(name.into())
}
