//! The process file size limit. It also applies to the arena, which is an in-memory file.
//!
//! Slabs are not split to fit the limit, because a restart with a different limit would lose their additional files.

use super::Config;

/// The node may not create files as large as its arena or one of its slabs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "files may have only {}MiB, but the node's memory or one of its slabs has {}MiB", limit_bytes >> 20, needed_bytes >> 20
)]
pub struct FileSizeLimitTooLow {
    limit_bytes: u64,
    needed_bytes: u64,
}

impl FileSizeLimitTooLow {
    /// The advice for the operator.
    pub const FIX: &str = "run `ulimit -f unlimited`, or set LimitFSIZE=infinity in the systemd unit";
}

impl Config {
    /// Checks that a process with a file size limit of `limit_bytes` can run this node.
    ///
    /// # Errors
    /// [`FileSizeLimitTooLow`]: the node does not start, or does not fill its drives.
    pub fn check_file_size_limit(&self, limit_bytes: u64) -> Result<(), FileSizeLimitTooLow> {
        let largest_slab_bytes = self.disk.slabs().iter().map(|slab| slab.capacity_bytes).max();
        let needed_bytes =
            self.host_capacity_bytes.max(largest_slab_bytes.unwrap_or(self.nvme_capacity_bytes));
        if limit_bytes < needed_bytes {
            Err(FileSizeLimitTooLow { limit_bytes, needed_bytes })
        } else {
            Ok(())
        }
    }
}
