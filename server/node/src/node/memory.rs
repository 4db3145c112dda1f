//! Memory checks for the arena.
//!
//! A node allocates its whole arena at startup. If memory runs out on the host, the kernel should kill this process and not
//! an engine.

use std::fs::{read_to_string, write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use hearth_fabric::rdma_message_bytes_max;
use hearth_proto::limits::SECTOR_BYTES;
use hearth_store::NumaNode;
use rustix::process::{DumpableBehavior, Resource, Rlimit, getrlimit, set_dumpable_behavior, setrlimit};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

use crate::config::{ARENA_BYTES_MIN, Config};

/// Score of the process that the kernel kills first when memory runs out.
const OOM_SCORE_MAX: &str = "1000";
const OOM_SCORE_FILE: &str = "/proc/self/oom_score_adj";

/// Makes this process the first that the kernel kills when memory runs out, unless the score was
/// already changed. Without this, the kernel may choose an engine: it counts shared arena pages as
/// memory of the engine too.
pub(crate) fn prefer_for_oom_kill() {
    let is_default = read_to_string(OOM_SCORE_FILE).is_ok_and(|score| score.trim() == "0");
    if !is_default {
        return;
    }
    if let Err(error) = write(OOM_SCORE_FILE, OOM_SCORE_MAX) {
        tracing::warn!(
            %error,
            "cannot set the OOM score: if memory runs out, the kernel may kill an engine instead of this \
             process"
        );
    }
}

/// Lets this thread and its future children lock as much memory as the process is entitled to. RDMA locks the arena.
///
/// In the image, the binary has the capability `IPC_LOCK` as permitted but not as effective, because the kernel would
/// otherwise refuse to start it in a container without that capability. *Source*: capabilities(7).
pub(crate) fn permit_locking() {
    let limit = getrlimit(Resource::Memlock);
    // Both changes are optional. A registration that fails without them reports the fix.
    let _unchanged = setrlimit(Resource::Memlock, Rlimit { current: limit.maximum, ..limit });

    let Ok(mut sets) = capabilities(None) else { return };
    if sets.permitted.contains(CapabilitySet::IPC_LOCK) {
        sets.effective |= CapabilitySet::IPC_LOCK;
        let _unchanged = set_capabilities(None, sets);
        // A file capability hands the files in /proc/self to root, which would keep the node from setting its OOM score.
        let _unchanged = set_dumpable_behavior(DumpableBehavior::Dumpable);
    }
}

/// Warns if the arena could take the memory of GPUs. On hosts with Grace processors, the driver adds that memory to the
/// system as NUMA nodes without processors, and the kernel uses them before it drops cached files.
fn warn_of_gpu_memory() {
    let numa_nodes = NumaNode::detect_without_processors();
    if cfg!(target_arch = "aarch64") && !numa_nodes.is_empty() {
        tracing::warn!(
            ?numa_nodes,
            "the node may take memory from NUMA nodes without processors, which are GPUs on GH200, GB200 and GB300; \
             exclude them with AllowedMemoryNodes= of systemd, or use the driver's mode CDMM"
        );
    }
}

/// The number of reserved huge pages in the arena's page size. The default size is 512 MiB on many arm64 hosts.
const HUGE_PAGES_FILE: &str = "/sys/kernel/mm/hugepages/hugepages-2048kB/nr_hugepages";
const HUGE_PAGE_BYTES: u64 = 2 << 20;

/// Memory that a node needs besides the arena and the router's index: buffers of transfers, both RocksDB instances,
/// threads and code.
const PROCESS_BYTES: u64 = 320 << 20;
/// Memory for each processor: the stacks, buffers and heaps of its threads. This is an estimate.
const CPU_BYTES: u64 = 8 << 20;
/// The page tables take 1/N of the arena, where N is this value: 8 bytes per 4 KiB page.
const PAGE_TABLE_DIVISOR: u64 = 512;
/// NIC table bytes per arena page: an 8-byte entry in each of the two registrations.
const NIC_ENTRY_BYTES: u64 = 16;
/// Memory for the metadata of a block on disk: 121 bytes in the store's index and 96 in the directory, rounded up.
const BLOCK_METADATA_BYTES: u64 = 256;

/// Longest wait for engines to release the previous run's arena. The shared memory may belong to other processes instead, so
/// the node then starts anyway.
const ARENA_RELEASE_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval at which the node reads the free memory while it waits, and thus the longest needless delay of its start.
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The memory that a node needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryPlan {
    /// Size of the arena.
    pub(crate) arena_bytes: u64,
    /// Everything else.
    pub(crate) other_bytes: u64,
}

/// The machine or its container has less memory than a node needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "--host-capacity {}MiB needs {}MiB of memory together with the router's index, metadata and buffers, but this \
     machine or container has {}MiB: {}", plan.arena_bytes >> 20, plan.total_bytes() >> 20, limit_bytes >> 20, self.fix()
)]
pub struct MemoryShortage {
    plan: MemoryPlan,
    limit_bytes: u64,
}

impl MemoryPlan {
    /// Returns the plan for these values of `--host-capacity`, `--nvme-capacity`, `--expected-block-size` and
    /// `--router-memory`.
    pub fn new(arena_bytes: u64, nvme_bytes: u64, block_bytes: u64, router_bytes: u64) -> Self {
        let blocks = nvme_bytes / block_bytes.max(SECTOR_BYTES as u64);
        Self { arena_bytes, other_bytes: PROCESS_BYTES + router_bytes + blocks * BLOCK_METADATA_BYTES }
    }

    /// Returns the plan for a node with these settings.
    pub fn of(config: &Config) -> Self {
        Self::new(
            config.host_capacity_bytes,
            config.nvme_capacity_bytes,
            config.expected_block_bytes,
            config.router_memory_bytes as u64,
        )
    }

    /// Total planned memory, including the arena.
    pub fn total_bytes(&self) -> u64 {
        self.arena_bytes.saturating_add(self.other_bytes)
    }

    /// Returns the memory that a node with `cpu_count` processors may use under load in addition to [`Self::total_bytes`].
    /// A memory limit should leave this margin, although the node starts without it.
    pub fn margin_bytes(&self, cpu_count: u64) -> u64 {
        self.arena_bytes / PAGE_TABLE_DIVISOR
            + rdma_message_bytes_max(self.arena_bytes)
            + cpu_count * CPU_BYTES
    }

    /// Returns the memory that the tables for `nic_count` RDMA devices need if the arena's page size is `page_bytes`. The
    /// kernel charges it to the host, not to the node's control group.
    pub fn nic_table_bytes(&self, nic_count: usize, page_bytes: u64) -> u64 {
        self.arena_bytes / page_bytes * NIC_ENTRY_BYTES * nic_count as u64
    }

    /// Returns how much of the planned memory counts against the limit in `system`: all of it, or only the part besides the
    /// arena if the arena fits into reserved huge pages.
    ///
    /// # Errors
    /// [`MemoryShortage`] if that amount exceeds the limit.
    pub fn needed_bytes(&self, system: &SystemMemory) -> Result<u64, MemoryShortage> {
        // The arena uses reserved huge pages if there are enough. Limits do not apply to them.
        let uses_huge_pages = system.reserved_bytes >= self.arena_bytes;
        let needed_bytes = if uses_huge_pages { self.other_bytes } else { self.total_bytes() };
        if system.limit_bytes < needed_bytes {
            return Err(MemoryShortage { plan: *self, limit_bytes: system.limit_bytes });
        }
        Ok(needed_bytes)
    }

    /// Checks that the machine or container has the planned memory. Only logs a warning if the memory exists but is not
    /// free.
    ///
    /// After a restart, the previous arena exists until all engines have unpinned it. The node waits for that, because the
    /// host or the control group may not have enough memory for both.
    pub(crate) async fn check(&self) -> Result<(), MemoryShortage> {
        warn_of_gpu_memory();
        let mut system = SystemMemory::read(std::process::id());
        let needed_bytes = self.needed_bytes(&system)?;

        let mut waited = Duration::ZERO;
        while waited < ARENA_RELEASE_TIMEOUT {
            // An arena counts as shared memory.
            let may_have_former_arena = system.shared_bytes >= self.arena_bytes / 2;
            if system.free_bytes >= needed_bytes || !may_have_former_arena {
                break;
            }
            if waited.is_zero() {
                let timeout_s = ARENA_RELEASE_TIMEOUT.as_secs();
                tracing::warn!("the node waits up to {timeout_s} s for engines to release its former memory");
            }
            tokio::time::sleep(MEMORY_CHECK_INTERVAL).await;
            waited += MEMORY_CHECK_INTERVAL;
            system = SystemMemory::read(std::process::id());
        }

        if system.free_bytes < needed_bytes {
            tracing::warn!(
                needed_mib = needed_bytes >> 20,
                free_mib = system.free_bytes >> 20,
                "the node needs more than the free memory, so the kernel may kill processes on this host; reduce \
                 --host-capacity"
            );
        }
        Ok(())
    }
}

impl MemoryShortage {
    /// Returns advice for the operator: the largest `--host-capacity` that fits into the memory limit, or, if not even the
    /// smallest arena fits, the minimum memory that the node needs.
    pub fn fix(&self) -> String {
        let fitting_arena_mib = self.limit_bytes.saturating_sub(self.plan.other_bytes) >> 20;
        if fitting_arena_mib << 20 >= ARENA_BYTES_MIN {
            return format!("use --host-capacity {fitting_arena_mib}MiB or less, or raise the limit");
        }
        let smallest_node_bytes = ARENA_BYTES_MIN + self.plan.other_bytes;
        let sufficient_mib = (smallest_node_bytes >> 20) + 1;
        format!(
            "a node with this --nvme-capacity and --expected-block-size needs at least {sufficient_mib}MiB"
        )
    }
}

/// The memory that a process can use.
#[derive(Debug, PartialEq, Eq)]
pub struct SystemMemory {
    /// The machine's memory, or the control group limit if that is lower.
    pub limit_bytes: u64,
    /// Currently available memory: the machine's, or a control group's limit minus its shared memory.
    pub free_bytes: u64,
    /// Memory in reserved huge pages of 2 MiB.
    pub reserved_bytes: u64,
    /// Shared memory of all processes, which includes arenas.
    pub shared_bytes: u64,
}

impl SystemMemory {
    /// Reads the memory statistics for process `pid`. Without `/proc`, no limit applies.
    pub fn read(pid: u32) -> Self {
        let groups = read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        let limits: Vec<GroupLimit> =
            cgroup_limit_files(&groups).iter().filter_map(|file| GroupLimit::read(file)).collect();
        let huge_pages = read_number(HUGE_PAGES_FILE).unwrap_or(0);
        let meminfo = read_to_string("/proc/meminfo").unwrap_or_default();
        Self::parse(&meminfo, &limits, huge_pages)
    }

    /// Combines the kernel's statistics with the control group limits. An unknown value imposes no limit.
    fn parse(meminfo: &str, limits: &[GroupLimit], huge_pages: u64) -> Self {
        let machine_bytes = meminfo_bytes(meminfo, "MemTotal").unwrap_or(u64::MAX);
        let available_bytes = meminfo_bytes(meminfo, "MemAvailable").unwrap_or(u64::MAX);
        Self {
            limit_bytes: limits.iter().map(|group| group.limit_bytes).fold(machine_bytes, u64::min),
            free_bytes: limits.iter().map(GroupLimit::free_bytes).fold(available_bytes, u64::min),
            reserved_bytes: huge_pages * HUGE_PAGE_BYTES,
            shared_bytes: meminfo_bytes(meminfo, "Shmem").unwrap_or(0),
        }
    }
}

/// A control group with a memory limit.
struct GroupLimit {
    limit_bytes: u64,
    /// A previous arena is counted here while any process maps it, even after its node has exited.
    shared_bytes: u64,
}

impl GroupLimit {
    /// Reads the group whose limit is in `limit_file`; `None` if it has none.
    fn read(limit_file: &Path) -> Option<Self> {
        let statistics = read_to_string(limit_file.with_file_name("memory.stat")).unwrap_or_default();
        // Version 1 has a second line, which includes the groups below.
        let values =
            statistics.lines().filter_map(|line| line.trim_start_matches("total_").strip_prefix("shmem "));
        let shared_bytes = values.filter_map(|value| value.parse().ok()).max().unwrap_or(0);
        Some(Self { limit_bytes: read_number(limit_file)?, shared_bytes })
    }

    fn free_bytes(&self) -> u64 {
        self.limit_bytes.saturating_sub(self.shared_bytes)
    }
}

/// Returns the bytes in a line of `/proc/meminfo`, such as `MemTotal:  25165824 kB`.
fn meminfo_bytes(meminfo: &str, name: &str) -> Option<u64> {
    let value = meminfo.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    let kib: u64 = value.trim().trim_end_matches(" kB").parse().ok()?;
    Some(kib << 10)
}

fn read_number(file: impl AsRef<Path>) -> Option<u64> {
    read_to_string(file).ok()?.trim().parse().ok()
}

/// Returns the memory limit files for the groups in `/proc/PID/cgroup` and their parents, for cgroup v1 and v2. A container
/// sees its limit at the root; systemd and Slurm set limits further down.
fn cgroup_limit_files(groups: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for line in groups.lines() {
        // A line is `ID:CONTROLLERS:PATH`. Version 2 names no controllers.
        let fields: Vec<&str> = line.splitn(3, ':').collect();
        let [_, controllers, group] = fields[..] else { continue };
        let (root, file_name) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            "memory" => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            _ => continue,
        };
        for folder in Path::new(group.trim_start_matches('/')).ancestors() {
            files.push(Path::new(root).join(folder).join(file_name));
        }
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_of_all_parent_groups_apply() {
        let expected = [
            "memory/job/memory.limit_in_bytes",
            "memory/memory.limit_in_bytes",
            "system.slice/hearthd.service/memory.max",
            "system.slice/memory.max",
            "memory.max",
        ];
        let files = cgroup_limit_files("4:memory:/job\n3:cpuset:/job\n0::/system.slice/hearthd.service\n");
        assert_eq!(files, expected.map(|file| Path::new("/sys/fs/cgroup").join(file)));
    }

    /// Of the 3 GiB in huge pages, the arena can use those in pages of 2 MiB.
    const MEMINFO: &str =
        "MemTotal:       25165824 kB\nMemAvailable:    8388608 kB\nHugetlb:        3145728 kB\n";

    #[test]
    fn system_and_container_limits_bound_the_memory() {
        let gib = |limit: u64, free: u64| SystemMemory {
            shared_bytes: 0,
            limit_bytes: limit << 30,
            free_bytes: free << 30,
            reserved_bytes: 1 << 30,
        };
        assert_eq!(SystemMemory::parse(MEMINFO, &[], 512), gib(24, 8));
        let container = GroupLimit { limit_bytes: 1 << 30, shared_bytes: 0 };
        assert_eq!(SystemMemory::parse(MEMINFO, &[container], 512), gib(1, 1));
        let unknown =
            SystemMemory { limit_bytes: u64::MAX, free_bytes: u64::MAX, reserved_bytes: 0, shared_bytes: 0 };
        assert_eq!(SystemMemory::parse("", &[], 0), unknown);
    }

    #[test]
    fn a_former_arena_in_a_parent_group_is_not_free() {
        for statistics in ["anon 5\nshmem 4294967296\nshmem_thp 7\n", "shmem 0\ntotal_shmem 4294967296\n"] {
            let pod = tempfile::tempdir().unwrap();
            write(pod.path().join("memory.max"), "5368709120\n").unwrap();
            write(pod.path().join("memory.stat"), statistics).unwrap();
            let container = GroupLimit { limit_bytes: 5 << 30, shared_bytes: 0 };
            let limits = [container, GroupLimit::read(&pod.path().join("memory.max")).unwrap()];
            assert_eq!(SystemMemory::parse(MEMINFO, &limits, 0).free_bytes, 1 << 30);
        }
    }

    #[test]
    fn small_pages_make_the_tables_of_nics_large() {
        let plan = MemoryPlan::new(1_500_000_000_000, 0, 0, 0);
        assert_eq!(
            [4_096, HUGE_PAGE_BYTES].map(|page| plan.nic_table_bytes(8, page) / 1_000_000),
            [46_874, 91]
        );
    }

    #[test]
    fn metadata_follows_the_expected_size_of_blocks() {
        let metadata_mb = |block_bytes| {
            (MemoryPlan::new(0, 8 * 7_680_000_000_000, block_bytes, 0).other_bytes - PROCESS_BYTES)
                / 1_000_000
        };
        assert_eq!([128 << 10, 1 << 20, 10 << 20].map(metadata_mb), [120_000, 15_000, 1_500]);
    }

    #[test]
    fn a_shortage_names_a_capacity_that_fits() {
        let plan = MemoryPlan::new(2 << 30, 8 << 30, 128 << 10, 256 << 20);
        let shortage = MemoryShortage { plan, limit_bytes: 2 << 30 }.to_string();
        assert!(shortage.contains("--host-capacity 2048MiB needs 2640MiB"), "{shortage}");
        assert!(shortage.contains("use --host-capacity 1456MiB or less"), "{shortage}");
        assert_eq!(MemoryPlan::new(1_456 << 20, 8 << 30, 128 << 10, 256 << 20).total_bytes(), 2 << 30);
        let shortage = MemoryShortage { plan, limit_bytes: 512 << 20 }.to_string();
        assert!(shortage.contains("at least 721MiB"), "{shortage}");
    }
}
