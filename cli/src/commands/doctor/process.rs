//! The node process: whether it runs, its resource limits, and its access to io_uring.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use hearth_daemon::open_files::OPEN_FILES_MIN;
use hearth_fabric::rdma_message_bytes_max;
use hearth_server::config::{Config, FileSizeLimitTooLow};
use hearth_store::DiskDriver;
use hearth_text::size;
use rustix::io::Errno;

use super::finding::Finding;
use super::read_text;

/// The `CAP_IPC_LOCK` bit, which lifts the locked memory limit. *Source*: capabilities(7).
const CAP_IPC_LOCK: u64 = 1 << 14;

/// The running node's limits, or else those that a node would inherit from this process's shell.
#[derive(Debug)]
pub(super) struct ProcessFacts {
    pub(super) node_pid: Option<u32>,
    /// The hard limits, because a node raises its soft limits.
    open_files: u64,
    locked_bytes: u64,
    /// The soft limit, which a node does not raise.
    file_bytes: u64,
    /// The result of creating a ring in this process.
    io_uring: io::Result<()>,
    /// Whether the sysctl `kernel.io_uring_disabled` is set.
    is_io_uring_disabled: bool,
}

impl ProcessFacts {
    /// Looks for a running node with this data directory, and reads its resource limits, or else this process's limits. Also
    /// tests whether this process may use io_uring.
    pub(super) fn read(config: &Config) -> Self {
        let node_pid = find_node(&config.data_dir);
        let proc_folder = match node_pid {
            Some(pid) => format!("/proc/{pid}"),
            None => "/proc/self".into(),
        };
        let limits = read_text(format!("{proc_folder}/limits"));
        let status = read_text(format!("{proc_folder}/status"));

        let [_, open_files_hard] = parse_limits(&limits, "Max open files");
        let [_, locked_bytes_hard] = parse_limits(&limits, "Max locked memory");
        let [file_bytes, _] = parse_limits(&limits, "Max file size");
        let may_lock_all = effective_capabilities(&status) & CAP_IPC_LOCK != 0;
        // 1 disables io_uring for unprivileged processes, and 2 for all.
        let io_uring_disabled = read_text("/proc/sys/kernel/io_uring_disabled");
        Self {
            node_pid,
            open_files: open_files_hard,
            file_bytes,
            locked_bytes: if may_lock_all { u64::MAX } else { locked_bytes_hard },
            io_uring: io_uring::IoUring::new(8).map(drop),
            is_io_uring_disabled: matches!(io_uring_disabled.as_str(), "1" | "2"),
        }
    }

    pub(super) fn findings(&self, config: &Config) -> [Finding; 4] {
        let message = match self.node_pid {
            Some(pid) => format!("the node runs as process {pid}, whose limits are checked"),
            None => "no node runs with this data directory; the limits of this shell are checked".into(),
        };
        [
            Finding::ok("process", message),
            self.open_files_finding(),
            self.locked_memory_finding(config),
            self.io_uring_finding(config),
        ]
    }

    /// Reports a limit of the file size that is too low for the node.
    pub(super) fn file_size_finding(&self, config: &Config) -> Option<Finding> {
        let error = config.check_file_size_limit(self.file_bytes).err()?;
        Some(Finding::error("process", error.to_string(), FileSizeLimitTooLow::FIX))
    }

    fn open_files_finding(&self) -> Finding {
        let message = format!("the node may open {} files", self.open_files);
        if self.open_files >= OPEN_FILES_MIN {
            return Finding::ok("open-files", message);
        }
        Finding::warning(
            "open-files",
            format!("{message}, but needs {OPEN_FILES_MIN} to accept all clients"),
            "raise the hard limit: LimitNOFILE=65536 in the systemd unit, `--ulimit nofile=65536` for a container, or \
             `nofile` in /etc/security/limits.conf",
        )
    }

    /// Warns if the node may not lock enough memory to register its arena with its RDMA devices.
    fn locked_memory_finding(&self, config: &Config) -> Finding {
        // Each RDMA device registers the whole arena twice: for clients, and for copies to other nodes. The kernel counts
        // every registration, although the pages are the same.
        let addresses = config.rdma_addresses(config.data_listen.port()).unwrap_or_default();
        let registrations = 2 * addresses.len() as u64;
        if registrations == 0 {
            return Finding::skipped("locked-memory", "the node does not use RDMA");
        }

        let arena_bytes = config.host_capacity_bytes;
        let needed_bytes =
            arena_bytes.saturating_mul(registrations).saturating_add(rdma_message_bytes_max(arena_bytes));
        let needed = size::format(needed_bytes);
        if self.locked_bytes >= needed_bytes {
            return Finding::ok("locked-memory", format!("the node may lock {needed}"));
        }
        let limit = size::format(self.locked_bytes);
        Finding::warning(
            "locked-memory",
            format!(
                "the node may lock {limit} but needs {needed} or more to register its memory, so RDMA fails"
            ),
            "set LimitMEMLOCK=infinity in the systemd unit, `--ulimit memlock=-1` for a container, or `memlock` in \
             /etc/security/limits.conf",
        )
    }

    /// Reports whether the kernel allows io_uring, if the node would use it. A refusal comes with the fix for its
    /// probable cause.
    fn io_uring_finding(&self, config: &Config) -> Finding {
        if !wants_io_uring(config) {
            return Finding::skipped("io-uring", "unused without a disk tier or with threads");
        }
        let Err(error) = &self.io_uring else { return Finding::ok("io-uring", "the kernel created a ring") };

        let fix = if self.is_io_uring_disabled {
            "run `sysctl kernel.io_uring_disabled=0`"
        } else if Errno::from_io_error(error) == Some(Errno::NOMEM) {
            "raise the locked memory limit (`ulimit -l`, LimitMEMLOCK)"
        } else {
            "allow io_uring_setup, io_uring_enter and io_uring_register in the seccomp profile of the container or \
             service, on Linux 5.10 or later; or accept the cost with --disk-driver threads"
        };
        let message = format!("the kernel refuses a ring: {error}");
        // Unless the settings demand io_uring, the node falls back to threads.
        match config.disk.driver {
            DiskDriver::IoUring => Finding::error("io-uring", message, fix),
            _ => Finding::warning("io-uring", format!("{message}; threads take more CPU time"), fix),
        }
    }
}

fn wants_io_uring(config: &Config) -> bool {
    config.nvme_capacity_bytes > 0 && config.disk.driver != DiskDriver::Threads
}

/// Returns the process id of the node that has locked the data directory; `None` if no node runs. The function reads
/// `/proc/locks`, because taking the lock to test it could stop a node that is starting.
fn find_node(data_dir: &Path) -> Option<u32> {
    let inode = std::fs::metadata(data_dir.join("lock")).ok()?.ino();
    // The device is not compared, because btrfs reports another one in /proc/locks than in stat(2). A file on another
    // device may have the same inode, so the command line has to match too.
    let owners = lock_owners(&read_text("/proc/locks"), inode);
    owners.into_iter().find(|pid| read_text(format!("/proc/{pid}/cmdline")).contains("hearth"))
}

/// Returns the processes that hold a `flock` on a file with this inode, from the text of `/proc/locks`.
///
/// *Source*: proc_locks(5). A line reads `3: FLOCK ADVISORY WRITE PID MAJOR:MINOR:INODE 0 EOF`.
fn lock_owners(locks: &str, inode: u64) -> Vec<u32> {
    let inode_suffix = format!(":{inode}");
    let mut owners = Vec::new();
    for line in locks.lines() {
        let fields: Vec<&str> = line.split_whitespace().collect();
        if let [_, "FLOCK", _, _, pid, file, ..] = fields[..]
            && file.ends_with(&inode_suffix)
            && let Ok(pid) = pid.parse()
        {
            owners.push(pid);
        }
    }
    owners
}

/// Parses the effective capability bits from `/proc/PID/status` text; none if they are unknown.
fn effective_capabilities(status: &str) -> u64 {
    let Some(digits) = status.lines().find_map(|line| line.strip_prefix("CapEff:")) else { return 0 };
    u64::from_str_radix(digits.trim(), 16).unwrap_or(0)
}

/// Returns the soft and the hard limit from the text of `/proc/PID/limits`. An unlimited or unknown one is `u64::MAX`.
fn parse_limits(limits: &str, name: &str) -> [u64; 2] {
    let columns = limits.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
    let mut values = columns.split_whitespace().map(|word| word.parse().unwrap_or(u64::MAX));
    let soft = values.next().unwrap_or(u64::MAX);
    let hard = values.next().unwrap_or(u64::MAX);
    [soft, hard]
}

#[cfg(test)]
mod tests {
    use super::super::finding::{Level, assert_only};
    use super::super::test_config;
    use super::*;

    #[test]
    fn limits_and_io_uring_are_compared_with_the_settings() {
        let good = || ProcessFacts {
            node_pid: None,
            open_files: OPEN_FILES_MIN,
            locked_bytes: 3 << 30,
            file_bytes: u64::MAX,
            io_uring: Ok(()),
            is_io_uring_disabled: false,
        };
        let refused = || ProcessFacts { io_uring: Err(Errno::PERM.into()), locked_bytes: 0, ..good() };
        for (facts, flags, level, text) in [
            (good(), "", Level::Ok, "created a ring"),
            (ProcessFacts { open_files: 1_024, ..good() }, "", Level::Warning, "LimitNOFILE"),
            (good(), "--host-capacity 2GiB", Level::Skipped, "does not use RDMA"),
            (good(), "--rdma-listen 10.0.0.1:7403", Level::Ok, "may lock 2.1 GiB"),
            (good(), "--rdma-listen 10.0.0.1:7403,10.0.1.1:7403", Level::Warning, "needs 4.1 GiB"),
            (refused(), "", Level::Warning, "seccomp"),
            (ProcessFacts { is_io_uring_disabled: true, ..refused() }, "", Level::Warning, "sysctl"),
            (refused(), "--disk-driver io-uring", Level::Error, "refuses a ring"),
            (refused(), "--disk-driver threads", Level::Skipped, "io-uring"),
            (refused(), "--nvme-capacity 0", Level::Skipped, "io-uring"),
        ] {
            assert_only(facts.findings(&test_config(flags)), level, text);
        }
    }

    #[test]
    fn files_of_procfs_are_parsed() {
        let limits = "Max open files            1024                 524288               files\n\
                      Max locked memory         8388608              unlimited            bytes";
        assert_eq!(parse_limits(limits, "Max open files"), [1_024, 524_288]);
        assert_eq!(parse_limits(limits, "Max locked memory"), [8 << 20, u64::MAX]);
        let locks = "1: POSIX  ADVISORY  WRITE 10 fe:00:77 0 EOF\n2: FLOCK  ADVISORY  WRITE 11 fe:00:177 0 EOF\n\
                     3: FLOCK  ADVISORY  WRITE 12 fe:00:77 0 EOF\n3: -> FLOCK  ADVISORY  WRITE 13 fe:00:77 0 EOF";
        assert_eq!(lock_owners(locks, 77), [12]);
    }
}
