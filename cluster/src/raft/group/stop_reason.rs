//! The reasons why a group stops on this node.

/// Why a group no longer runs on this node, the most important reason first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(crate) enum StopReason {
    #[error(
        "has stopped: its disk has failed; replace the disk, and start this node with an empty --data-dir"
    )]
    DiskFailed,
    #[error("has stopped: the cluster uses commands that this build does not know; start a newer build")]
    OldBuild,
    #[error("has stopped: its disk is full; free some space, and it continues")]
    DiskFull,
    #[error("has stopped: its data directory is read-only; make it writable, and it continues")]
    ReadOnly,
    #[error(
        "has stopped: no file descriptors are left; raise the limit (ulimit -n), or wait until some are free"
    )]
    NoDescriptors,
    #[error("has stopped: memory or threads are exhausted; it continues once some are free")]
    NoMemory,
    #[error("has stopped: its log or state cannot be written or read; this node's log has the cause")]
    Storage,
    #[error("has stopped: it panicked; this node's log has the cause")]
    Panicked,
    #[error("is shut down")]
    ShutDown,
}

impl StopReason {
    /// Whether the group may run again once the cause has ended. After an I/O error the kernel may have dropped data that
    /// it still returns to readers, so the files must not be used again (INV-EIO).
    pub(crate) fn is_transient(self) -> bool {
        !matches!(self, Self::DiskFailed | Self::OldBuild | Self::Panicked | Self::ShutDown)
    }

    /// Recognises the cause by the message of the operating system, which is all that RocksDB reports.
    pub(super) fn of_storage_error(message: &str) -> Self {
        let causes = [
            ("Input/output error", Self::DiskFailed),
            ("contains a command of version", Self::OldBuild),
            ("No space left on device", Self::DiskFull),
            ("Disk quota exceeded", Self::DiskFull),
            ("File too large", Self::DiskFull),
            ("Read-only file system", Self::ReadOnly),
            ("Operation not permitted", Self::ReadOnly),
            ("Too many open files", Self::NoDescriptors),
            ("Cannot allocate memory", Self::NoMemory),
            ("Resource temporarily unavailable", Self::NoMemory),
        ];
        for (text, cause) in causes {
            if message.contains(text) {
                return cause;
            }
        }
        Self::Storage
    }
}
