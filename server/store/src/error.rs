//! Store errors, one enum per operation.

use std::io;
use std::path::PathBuf;

use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::{Classified, ErrorKind};

/// Why a store could not be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the message of each variant explains its fields")]
pub enum OpenError {
    /// The configuration contradicts itself or exceeds a limit.
    #[error("invalid store configuration: {detail}")]
    Config {
        /// The invalid value and what is allowed.
        detail: String,
    },
    /// Another process, or another store in this process, has the directory open.
    #[error("the store at {dir} is in use by another process, stop it first: {detail}")]
    InUse {
        /// The NVMe tier's directory.
        dir: PathBuf,
        /// The error of the index.
        detail: String,
    },
    /// A newer version of Hearth wrote the directory.
    #[error("the store at {dir} has format {found}, and this version reads up to format {supported}")]
    NewerFormat {
        /// The NVMe tier's directory.
        dir: PathBuf,
        /// The format found there.
        found: u32,
        /// The newest format that this build reads.
        supported: u32,
    },
    /// The index has a format from before the first released one.
    #[error(
        "the store at {dir} has format {found} of an earlier build, and was not changed: {remedy}. To start without its \
         cached blocks, empty that directory, and delete or wipe slabs outside of it"
    )]
    EarlierFormat {
        /// The NVMe tier's directory.
        dir: PathBuf,
        /// The format found there.
        found: u32,
        /// The build that reads this format.
        remedy: &'static str,
    },
    /// A build from before the formats were numbered anew wrote the index or a slab. Nothing was changed.
    #[error(
        "{path} was written by an earlier build of Hearth, and was not changed: keep a build from before commit 217a377a. \
         To start without its cached blocks, empty the directory {dir}, and delete or wipe slabs outside of it"
    )]
    EarlierBuild {
        /// The index directory, or the slab's file or device.
        path: PathBuf,
        /// The NVMe tier's directory.
        dir: PathBuf,
    },
    /// The store was created with extents of another size.
    #[error(
        "the store at {dir} has extents of {found} bytes, the configuration has {configured}: restore the \
         old value, or delete that directory and the slabs, which hold nothing but cached blocks"
    )]
    ExtentBytesChanged {
        /// The NVMe tier's directory.
        dir: PathBuf,
        /// The extent size of the store.
        found: u64,
        /// The extent size in the configuration.
        configured: u64,
    },
    /// A slab belongs to another store.
    #[error(
        "the slab {path} belongs to another store, which may be that of a stopped node: configure another path, or delete or \
             wipe the slab if no node needs it"
    )]
    ForeignSlab {
        /// The file or device.
        path: PathBuf,
    },
    /// A file or device contains data that is not a slab. It is left unchanged.
    #[error("{path} contains data that is not a slab: configure another path, or delete or wipe it")]
    NotASlab {
        /// The file or device.
        path: PathBuf,
    },
    /// Two slabs are the same file or device, or one is a copy of the other.
    #[error("the slab {path} is the same as another configured slab, or a copy of it: remove it")]
    SameSlab {
        /// The second of the two slabs.
        path: PathBuf,
    },
    /// The index cannot be read. Opening renames it and starts without its blocks, which are only cached.
    #[error("the index of the store at {dir} is damaged: {detail}")]
    IndexDamaged {
        /// The NVMe tier's directory.
        dir: PathBuf,
        /// What is damaged.
        detail: String,
    },
    /// A file or device cannot hold blocks.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// The operating system refused an operation that the store requires.
    #[error("the store cannot {operation}")]
    Io {
        operation: String,
        /// The error of the operating system.
        #[source]
        source: io::Error,
    },
}

impl OpenError {
    /// Returns the error message, followed by its source's message in parentheses.
    pub(crate) fn with_cause(&self) -> String {
        match std::error::Error::source(self) {
            Some(source) => format!("{self} ({source})"),
            None => self.to_string(),
        }
    }

    /// Separates the faults of a drive, which the store tolerates, from the errors that refuse its start. Returns `Ok`
    /// with the message for an I/O error or a read-only device. Any other error, such as a mistake in the configuration,
    /// is returned unchanged as `Err`.
    pub(crate) fn into_drive_fault(self) -> Result<String, Self> {
        match self {
            Self::Io { .. } | Self::Device(DeviceError::Io { .. } | DeviceError::ReadOnly { .. }) => {
                Ok(self.with_cause())
            }
            other => Err(other),
        }
    }

    /// Returns an argument for `map_err` that reports that the store cannot perform `operation`.
    pub(crate) fn io(operation: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let operation = operation.into();
        move |source| Self::Io { operation, source }
    }
}

impl Classified for OpenError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Config { .. }
            | Self::ExtentBytesChanged { .. }
            | Self::ForeignSlab { .. }
            | Self::NotASlab { .. }
            | Self::SameSlab { .. } => ErrorKind::FixRequest,
            Self::InUse { .. } => ErrorKind::Retry,
            Self::Device(error) => error.kind(),
            Self::NewerFormat { .. }
            | Self::EarlierFormat { .. }
            | Self::EarlierBuild { .. }
            | Self::IndexDamaged { .. }
            | Self::Io { .. } => ErrorKind::Stop,
        }
    }
}

/// Why a file or a device cannot hold blocks.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the message of each variant explains its fields")]
pub enum DeviceError {
    /// The file or device is read-only, because of its permissions, its mount or the device itself.
    #[error("{path} is read-only: make it writable, or configure another path")]
    ReadOnly {
        /// The file or device.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: io::Error,
    },
    /// The block device is mounted, or another process uses the file or device.
    #[error("{path} is in use: unmount it, stop the process that has it open, or configure another path")]
    InUse {
        /// The device.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: io::Error,
    },
    /// The path is neither a file nor a block device.
    #[error("{path} is neither a file nor a block device")]
    NotADevice {
        /// The configured path.
        path: PathBuf,
    },
    /// Records are aligned to sectors of 4,096 bytes, which the device cannot address.
    #[error("the block device {path} has sectors of {found_bytes} bytes, which must divide {SECTOR_BYTES}")]
    SectorSize {
        /// The device.
        path: PathBuf,
        /// The device's logical sector size.
        found_bytes: u32,
    },
    /// The operating system refused an operation.
    #[error("cannot {operation} {path}")]
    Io {
        operation: &'static str,
        /// The file or device.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: io::Error,
    },
}

impl Classified for DeviceError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::NotADevice { .. } | Self::SectorSize { .. } => ErrorKind::FixRequest,
            Self::InUse { .. } => ErrorKind::Retry,
            Self::ReadOnly { .. } | Self::Io { .. } => ErrorKind::Stop,
        }
    }
}

/// Why no slot was reserved.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the message of each variant explains its fields")]
pub enum ReserveError {
    /// The payload can never fit.
    #[error(
        "a payload of {payload_len} bytes exceeds {limit_name} of {limit} bytes: store it as several blocks"
    )]
    TooLarge {
        /// The requested length in bytes.
        payload_len: usize,
        /// The largest possible length in bytes.
        limit: usize,
        limit_name: &'static str,
    },
    /// The payload is empty.
    #[error("a block has at least one byte")]
    Empty,
    /// No slot could be freed by the deadline: every block is leased, pinned or not yet written.
    #[error("no slot became free by the deadline")]
    Deadline,
    /// The store was closed.
    #[error("the store is closed")]
    Closed,
}

impl Classified for ReserveError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::TooLarge { .. } | Self::Empty => ErrorKind::FixRequest,
            Self::Deadline => ErrorKind::Retry,
            Self::Closed => ErrorKind::Reroute,
        }
    }
}

/// Why the disk tier did not get its configured size.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CapacityError {
    /// Blocks that must stay take more space.
    #[error(
        "the disk tier stays {missing_bytes} bytes above its configured {capacity_bytes} bytes, because every other part \
         of it has pinned blocks: remove pins, or configure more"
    )]
    Pinned {
        /// Bytes above the configured size.
        missing_bytes: u64,
        /// The configured size.
        capacity_bytes: u64,
    },
}

impl Classified for CapacityError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::FixRequest
    }
}

/// Why a block was not pinned.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PinError {
    /// No tier of this store holds the block.
    #[error("the block is not stored on this node")]
    NotStored,
    /// The tier has no more capacity for pins.
    #[error("{pinned_bytes} of at most {limit_bytes} bytes are pinned: unpin other blocks first")]
    LimitReached {
        /// Bytes that are pinned, without this block.
        pinned_bytes: u64,
        /// Maximum pinned bytes: PINNED_PERMILLE_MAX of the tier.
        limit_bytes: u64,
    },
    /// The block does not fit into the pin quota of its namespace.
    #[error(
        "namespace {namespace} pins {pinned_bytes} of {quota_bytes} bytes: unpin blocks or raise its pin quota"
    )]
    QuotaReached {
        /// The namespace of the block.
        namespace: hearth_proto::NamespaceId,
        /// Bytes that the namespace pins, without this block.
        pinned_bytes: u64,
        /// Bytes that it may pin.
        quota_bytes: u64,
    },
}

impl Classified for PinError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::NotStored => ErrorKind::Reroute,
            Self::LimitReached { .. } | Self::QuotaReached { .. } => ErrorKind::Retry,
        }
    }
}

/// Why a put was not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PutError {
    /// The bytes in the slot do not match the caller's checksum. Nothing was stored.
    #[error("the payload has crc32 {actual:08x}, the put stated {expected:08x}")]
    ChecksumMismatch {
        /// The checksum that the put stated.
        expected: u32,
        /// The checksum of the bytes in the slot.
        actual: u32,
    },
    /// The id is stored with other bytes. They stay, because blocks are immutable.
    #[error("the block is stored with other bytes: they have crc32 {stored:08x}, the put has {offered:08x}")]
    Conflict {
        /// The checksum of the stored payload.
        stored: u32,
        /// The checksum of the refused payload.
        offered: u32,
    },
    /// The slot was reserved in another store. Nothing was stored.
    #[error("the slot belongs to another store")]
    ForeignSlot,
    /// The put requires durability, and the store has no NVMe tier. Nothing was stored.
    #[error("this store has no NVMe tier, so nothing can be durable")]
    NoNvme,
    /// The deadline passed before the store accepted the block, or the arena had no free slot to verify an
    /// older replica of it. Nothing was stored.
    #[error("the store was too busy to accept the block")]
    Overloaded,
    /// The deadline passed before the block was durable. It is in the arena and may still become durable. A
    /// second put is harmless and waits for the same write.
    #[error("the block was not durable by the deadline; whether it becomes so is unknown")]
    UnknownDurability,
    /// The block is in the arena and will not become durable: the device refused the write or is full.
    #[error("the block could not be made durable")]
    NotDurable,
    /// The block was removed while it was being made durable.
    #[error("the block was removed before it was durable")]
    Removed,
    /// The store was closed.
    #[error("the store is closed")]
    Closed,
}

/// Errors of the read that verifies an older replica before a put.
impl From<GetError> for PutError {
    fn from(error: GetError) -> Self {
        match error {
            GetError::Deadline | GetError::DriveOffline => Self::Overloaded,
            GetError::Closed => Self::Closed,
        }
    }
}

impl Classified for PutError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::ChecksumMismatch { .. } | Self::Conflict { .. } | Self::ForeignSlot | Self::NoNvme => {
                ErrorKind::FixRequest
            }
            Self::Overloaded | Self::UnknownDurability => ErrorKind::Retry,
            Self::NotDurable | Self::Removed | Self::Closed => ErrorKind::Reroute,
        }
    }
}

/// Why a get returned neither a block nor a miss.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GetError {
    /// The block is stored but could not be read by the deadline.
    #[error("the block could not be read by the deadline")]
    Deadline,
    /// The block's drive or its file system is interrupted. The block may return with it.
    #[error("the drive of the block is out of service")]
    DriveOffline,
    /// The store was closed.
    #[error("the store is closed")]
    Closed,
}

impl Classified for GetError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Deadline => ErrorKind::Retry,
            Self::DriveOffline | Self::Closed => ErrorKind::Reroute,
        }
    }
}
