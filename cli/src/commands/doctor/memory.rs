//! Host memory, the node's cgroup limit, and huge pages for the arena.

use hearth_server::config::Config;
use hearth_server::{MemoryPlan, SystemMemory};
use hearth_text::size;

use super::finding::Finding;
use super::read_text;

const HUGE_PAGE_BYTES: u64 = 2 << 20;
/// Counters for that huge page size. `vm.nr_hugepages` counts default-size pages, often 512 MiB on arm64.
const HUGE_PAGE_FOLDER: &str = "/sys/kernel/mm/hugepages/hugepages-2048kB";
/// With pages of this size, the node uses no transparent huge pages, and needs none.
const LARGE_PAGE_BYTES: usize = 64 << 10;
/// The first version of Linux with `MADV_COLLAPSE`, which creates huge pages unless the mode is `deny`.
const COLLAPSE_SINCE: (u32, u32) = (6, 1);

#[derive(Debug)]
pub(super) struct MemoryFacts {
    /// Whether the node has allocated its memory already.
    is_running: bool,
    system: SystemMemory,
    /// Reserved huge pages: the free ones, or all of them if the node runs and may have taken some.
    huge_page_bytes: u64,
    /// Mode of transparent huge pages for shared memory; empty if the kernel has none.
    transparent_mode: String,
    /// Major and minor version of Linux.
    kernel: (u32, u32),
    page_bytes: usize,
}

impl MemoryFacts {
    /// Reads this host's memory limits and huge pages. Examines the cgroup of `node_pid`, the running node's process, or this
    /// process's cgroup if no node runs.
    pub(super) fn read(node_pid: Option<u32>) -> Self {
        let is_running = node_pid.is_some();
        // The huge pages that a running node has taken are no longer free.
        let count_file = if is_running { "nr_hugepages" } else { "free_hugepages" };
        let huge_pages: u64 = read_text(format!("{HUGE_PAGE_FOLDER}/{count_file}")).parse().unwrap_or(0);

        // The file lists all modes, with the active one in brackets: "always advise [never]".
        let modes = read_text("/sys/kernel/mm/transparent_hugepage/shmem_enabled");
        let active_mode = modes.split(['[', ']']).nth(1).unwrap_or_default();
        // A service manager can disable them for one process, with `PR_SET_THP_DISABLE`.
        let process_id = node_pid.unwrap_or_else(std::process::id);
        let is_disabled = read_text(format!("/proc/{process_id}/status")).contains("THP_enabled:\t0");

        Self {
            is_running,
            system: SystemMemory::read(process_id),
            huge_page_bytes: huge_pages * HUGE_PAGE_BYTES,
            transparent_mode: if is_disabled { "deny" } else { active_mode }.to_owned(),
            kernel: kernel_version(),
            page_bytes: rustix::param::page_size(),
        }
    }

    pub(super) fn findings(&self, config: &Config) -> [Finding; 2] {
        [self.capacity_finding(config), self.huge_page_finding(config)]
    }

    /// Reports an error if the node needs more memory than the host or its control group has. Warns if a node that does
    /// not run yet needs more than is free at the moment.
    fn capacity_finding(&self, config: &Config) -> Finding {
        let plan = MemoryPlan::of(config);
        let needed_bytes = match plan.needed_bytes(&self.system) {
            Ok(needed_bytes) => needed_bytes,
            Err(shortage) => {
                return Finding::error("memory", self.describe_need(plan.total_bytes()), shortage.fix());
            }
        };

        let message = self.describe_need(needed_bytes);
        if !self.is_running && self.system.free_bytes < needed_bytes {
            return Finding::warning(
                "memory",
                format!("{message}, but only {} is free", size::format(self.system.free_bytes)),
                "lower --host-capacity or stop other processes; otherwise the kernel may kill the node",
            );
        }
        Finding::ok("memory", message)
    }

    fn describe_need(&self, needed_bytes: u64) -> String {
        let needed = size::format(needed_bytes);
        let limit = size::format(self.system.limit_bytes);
        format!("the node needs {needed}; the host or its control group has {limit}")
    }

    /// Checks that the arena gets large pages: reserved huge pages, large base pages, or transparent huge pages.
    fn huge_page_finding(&self, config: &Config) -> Finding {
        let arena_bytes = config.host_capacity_bytes;
        if self.huge_page_bytes >= arena_bytes {
            return Finding::ok("huge-pages", "reserved huge pages cover --host-capacity");
        }

        let needed_pages = arena_bytes.div_ceil(HUGE_PAGE_BYTES);
        let reserve_command = format!("`echo {needed_pages} > {HUGE_PAGE_FOLDER}/nr_hugepages`");
        if self.huge_page_bytes > 0 {
            let reserved = size::format(self.huge_page_bytes);
            return Finding::warning(
                "huge-pages",
                format!(
                    "{reserved} of reserved huge pages are less than --host-capacity, so the node uses none"
                ),
                format!(
                    "reserve enough with {reserve_command}, or release them if no other process needs them"
                ),
            );
        }

        if self.page_bytes >= LARGE_PAGE_BYTES {
            return Finding::ok("huge-pages", "the host's pages are large enough without huge pages");
        }
        let has_transparent_pages = match &*self.transparent_mode {
            "" | "deny" => false,
            // The node requests huge pages with `MADV_COLLAPSE`, which works in this mode too.
            "never" => self.kernel >= COLLAPSE_SINCE,
            _ => true,
        };
        if has_transparent_pages {
            return Finding::ok("huge-pages", "the node can use transparent huge pages");
        }

        let mut message =
            "the node gets no huge pages, so large transfers take up to twice as long".to_owned();
        if let Ok(addresses @ [_, ..]) = config.rdma_addresses(config.data_listen.port()).as_deref() {
            let table_bytes = MemoryPlan::of(config).nic_table_bytes(addresses.len(), self.page_bytes as u64);
            message =
                format!("{message}, and its NIC tables need {} of host memory", size::format(table_bytes));
        }
        Finding::warning(
            "huge-pages",
            message,
            format!(
                "run {reserve_command}, or `echo advise > /sys/kernel/mm/transparent_hugepage/shmem_enabled`"
            ),
        )
    }
}

/// Returns the major and minor version of Linux, from a release such as "6.8.0-45-generic".
fn kernel_version() -> (u32, u32) {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|digits| digits.parse().unwrap_or(0));
    let major = numbers.next().unwrap_or(0);
    let minor = numbers.next().unwrap_or(0);
    (major, minor)
}

#[cfg(test)]
mod tests {
    use super::super::finding::{Level, assert_only};
    use super::super::test_config;
    use super::*;

    #[test]
    fn memory_and_huge_pages_must_cover_the_arena() {
        let facts = |limit_gib: u64, free_gib: u64, huge_gib: u64, mode: &str, kernel| MemoryFacts {
            is_running: false,
            system: SystemMemory {
                shared_bytes: 0,
                limit_bytes: limit_gib << 30,
                free_bytes: free_gib << 30,
                reserved_bytes: huge_gib << 30,
            },
            huge_page_bytes: huge_gib << 30,
            transparent_mode: mode.into(),
            kernel,
            page_bytes: 4_096,
        };
        let (old, new) = ((5, 15), (6, 1));
        for (facts, level, text) in [
            (facts(8, 8, 0, "never", new), Level::Ok, "transparent"),
            (facts(8, 8, 0, "advise", old), Level::Ok, "transparent"),
            (facts(4, 4, 0, "never", new), Level::Error, "use --host-capacity 3518MiB or less"),
            (facts(1, 1, 4, "deny", old), Level::Ok, "cover --host-capacity"),
            (facts(8, 2, 0, "never", new), Level::Warning, "only 2.0 GiB is free"),
            (MemoryFacts { is_running: true, ..facts(8, 2, 0, "never", new) }, Level::Ok, "needs 4.6 GiB"),
            (facts(8, 8, 1, "never", new), Level::Warning, "uses none"),
            (
                facts(8, 8, 0, "never", old),
                Level::Warning,
                "echo 2048 > /sys/kernel/mm/hugepages/hugepages-2048kB/",
            ),
            (MemoryFacts { page_bytes: 64 << 10, ..facts(8, 8, 0, "never", old) }, Level::Ok, "large enough"),
            (facts(8, 8, 0, "deny", new), Level::Warning, "no huge pages"),
        ] {
            assert_only(facts.findings(&test_config("--host-capacity 4GiB")), level, text);
        }
        let with_nics = test_config("--host-capacity 4GiB --rdma-listen 10.0.0.1:7403,10.1.0.1:7403");
        assert_only(facts(8, 8, 0, "deny", new).findings(&with_nics), Level::Warning, "tables need 32.0 MiB");
    }
}
