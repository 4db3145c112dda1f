//! Description of the benchmark machine, without host names, user names or paths.

use std::fs;
use std::thread;

use serde::Serialize;

/// Properties of a machine that affect measurements.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Machine {
    /// Processor model, as reported by the kernel.
    pub cpu: String,
    /// Cores that this process may use.
    pub cores: usize,
    /// Memory in bytes; 0 if it cannot be read.
    pub memory_bytes: u64,
    /// Name and release of the kernel.
    pub kernel: String,
}

impl Machine {
    /// Reads the properties from `/proc`. A missing processor model is replaced by the architecture, and a
    /// missing kernel release by `unknown`.
    pub fn detect() -> Self {
        let cpuinfo = read_or_empty("/proc/cpuinfo");
        let meminfo = read_or_empty("/proc/meminfo");
        Self {
            cpu: cpu_model(&cpuinfo).unwrap_or(std::env::consts::ARCH).to_owned(),
            cores: thread::available_parallelism().map_or(1, usize::from),
            memory_bytes: memory_bytes(&meminfo).unwrap_or(0),
            kernel: describe_kernel(),
        }
    }
}

fn read_or_empty(file: &str) -> String {
    fs::read_to_string(file).unwrap_or_default()
}

/// Returns the name and the release of the kernel, or `unknown` if the release cannot be read.
fn describe_kernel() -> String {
    let release = read_or_empty("/proc/sys/kernel/osrelease");
    if release.is_empty() {
        return "unknown".into();
    }
    let name = read_or_empty("/proc/sys/kernel/ostype");
    format!("{} {}", name.trim(), release.trim())
}

/// Returns the model of the first processor in the text of `/proc/cpuinfo`.
fn cpu_model(cpuinfo: &str) -> Option<&str> {
    let line = cpuinfo.lines().find(|line| line.starts_with("model name"))?;
    let (_, value) = line.split_once(':')?;
    let model = value.trim();
    if model.is_empty() { None } else { Some(model) }
}

/// Returns the total memory in the text of `/proc/meminfo`.
fn memory_bytes(meminfo: &str) -> Option<u64> {
    let value = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let digits = value.trim().strip_suffix("kB")?;
    let kibibytes: u64 = digits.trim().parse().ok()?;
    kibibytes.checked_mul(1_024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_files_are_read_as_the_kernel_writes_them() {
        assert_eq!(memory_bytes("MemTotal:       16384 kB\nMemFree: 1 kB\n"), Some(16_777_216));
        assert_eq!(memory_bytes("MemTotal: many kB\n"), None);
        let cpuinfo = "processor\t: 0\nmodel name\t: Some CPU @ 2.0GHz\n";
        assert_eq!(cpu_model(cpuinfo), Some("Some CPU @ 2.0GHz"));
        assert_eq!(cpu_model("processor: 0\n"), None);
    }
}
