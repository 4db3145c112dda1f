//! Other processes' CPU time and memory usage, from `/proc`.

use anyhow::{Context, bail};

/// Returns the processor time of a process in user and kernel mode, in seconds.
pub(crate) fn process_cpu_s(id: u32) -> anyhow::Result<f64> {
    let ticks = process_cpu_ticks(id)?;
    Ok(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
}

/// Returns a process's CPU time in kernel clock ticks.
fn process_cpu_ticks(id: u32) -> anyhow::Result<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{id}/stat"))?;
    parse_cpu_ticks(&stat)
}

/// Returns the resident memory of a process in bytes.
pub(crate) fn process_resident_bytes(id: u32) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{id}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes =
        line.and_then(|line| line.trim().strip_suffix(" kB")).context("/proc/PID/status has no VmRSS")?;
    Ok(kilobytes.trim().parse::<u64>()? * 1_024)
}

/// Returns the sum of the ticks in user and kernel mode, from the contents of `/proc/PID/stat`.
fn parse_cpu_ticks(stat: &str) -> anyhow::Result<u64> {
    // The name of the program is in parentheses and may contain any character.
    let Some((_, fields)) = stat.rsplit_once(") ") else {
        bail!("/proc/PID/stat has an unknown format: {stat:?}")
    };
    // `utime` and `stime` are the fields 14 and 15 in proc(5). The field after the name is number 3.
    let mut fields = fields.split(' ').skip(14 - 3);
    let user_ticks: u64 = fields.next().context("/proc/PID/stat has no processor times")?.parse()?;
    let kernel_ticks: u64 = fields.next().context("/proc/PID/stat has no processor times")?.parse()?;
    Ok(user_ticks + kernel_ticks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processor_time_is_parsed_from_proc_stat() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 1 0 0 0 25 17 0 0 20 0 1 0 100 0 0";
        assert_eq!(parse_cpu_ticks(stat).unwrap(), 42);
        assert!(parse_cpu_ticks("nonsense").is_err());
        assert!(process_cpu_s(std::process::id()).unwrap() >= 0.0);
    }

    #[test]
    fn resident_memory_is_read() {
        assert!(process_resident_bytes(std::process::id()).unwrap() > 0);
    }
}
