//! fio as the physical limit: the same file system, transfer size, and number of transfers in flight.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use serde::Deserialize;
use tokio::process::Command;

use crate::measure::TransferSample;

#[derive(Clone, Copy, Debug)]
pub(crate) struct FioJob<'a> {
    pub(crate) file: &'a Path,
    /// Size of the part of the file that is used, from its start.
    pub(crate) file_bytes: u64,
    pub(crate) block_bytes: u64,
    /// Number of transfers in flight.
    pub(crate) depth: usize,
    pub(crate) work: FioWork,
}

/// The type and the duration of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FioWork {
    /// Random reads.
    Read(Duration),
    /// Sequential writes in groups of `depth`, each made durable by an fdatasync before the next group
    /// starts.
    ///
    /// This requires the engine libaio. With `--fdatasync`, fio's io_uring engine submits the sync together
    /// with the writes, and most syncs have no effect: the disk counts one flush for thousands of writes.
    WriteGroups(Duration),
    /// Sequential writes with one sync at the end.
    Write(Duration),
    /// Writes the whole file once, so that it has no holes.
    LayOut,
}

/// An installation of fio.
pub(crate) struct Fio {
    /// Version, as printed by fio.
    pub(crate) version: String,
}

impl Fio {
    /// Finds fio. The error is the reason why it cannot be used.
    pub(crate) async fn find() -> Result<Self, String> {
        match Command::new("fio").arg("--version").stdin(Stdio::null()).output().await {
            Ok(output) if output.status.success() => {
                Ok(Self { version: String::from_utf8_lossy(&output.stdout).trim().to_owned() })
            }
            Ok(output) => Err(format!("fio --version ended with {}", output.status)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                Err("fio is not installed; on Debian: apt-get install fio".to_owned())
            }
            Err(error) => Err(format!("cannot start fio: {error}")),
        }
    }

    /// Runs `job` to its end, and returns the bytes, the time and the processor time that fio reports. Fails if fio fails
    /// or transfers nothing.
    pub(crate) async fn run(&self, job: FioJob<'_>) -> anyhow::Result<TransferSample> {
        let output = Command::new("fio")
            .args(arguments(&job))
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output()
            .await
            .context("cannot start fio")?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "fio ended with {}: {}", output.status, errors.trim());
        let sample = parse(&String::from_utf8_lossy(&output.stdout), job.work)?;
        ensure!(sample.bytes > 0 && !sample.elapsed.is_zero(), "fio transferred no bytes: {}", errors.trim());
        Ok(sample)
    }
}

/// Returns the arguments of a job. fio uses direct I/O and, with io_uring, registered buffers and files, as
/// the store does.
fn arguments(job: &FioJob<'_>) -> Vec<String> {
    let mut arguments = vec![
        "--name=limit".to_owned(),
        // Colons separate file names.
        format!("--filename={}", job.file.display().to_string().replace(':', "\\:")),
        format!("--size={}", job.file_bytes),
        format!("--bs={}", job.block_bytes),
        format!("--iodepth={}", job.depth),
        "--output-format=json".to_owned(),
        "--direct=1".to_owned(),
    ];

    let pattern: &[&str] = match job.work {
        FioWork::Read(_) => &["--readonly", "--rw=randread", "--norandommap", "--randrepeat=0"],
        FioWork::WriteGroups(_) => &["--rw=write"],
        FioWork::Write(_) | FioWork::LayOut => &["--rw=write", "--end_fsync=1"],
    };
    arguments.extend(pattern.iter().map(ToString::to_string));

    if let FioWork::WriteGroups(_) = job.work {
        arguments.push("--ioengine=libaio".to_owned());
        arguments.push(format!("--fdatasync={}", job.depth));
    } else {
        arguments.extend(["--ioengine=io_uring", "--fixedbufs=1", "--registerfiles=1"].map(String::from));
    }

    if let FioWork::Read(time) | FioWork::WriteGroups(time) | FioWork::Write(time) = job.work {
        arguments.push("--time_based".to_owned());
        arguments.push(format!("--runtime={}ms", time.as_millis()));
    }
    arguments
}

#[derive(Deserialize)]
struct FioOutput {
    jobs: Vec<FioJobOutput>,
}

#[derive(Deserialize)]
struct FioJobOutput {
    error: i32,
    read: FioTransfer,
    write: FioTransfer,
    /// Milliseconds.
    job_runtime: u64,
    /// Percent of the run time.
    usr_cpu: f64,
    /// Percent of the run time.
    sys_cpu: f64,
}

#[derive(Deserialize)]
struct FioTransfer {
    io_bytes: u64,
    /// Milliseconds.
    runtime: u64,
}

/// Parses the JSON report of fio, and returns the sample of its reads or of its writes, whichever `work` does.
fn parse(json: &str, work: FioWork) -> anyhow::Result<TransferSample> {
    // Messages of fio precede the report in the same stream.
    let report = json.find('{').map_or("", |start| &json[start..]);
    let output: FioOutput = serde_json::from_str(report).context("cannot parse the report of fio")?;
    let [job] = output.jobs.as_slice() else { bail!("fio ran {} jobs instead of one", output.jobs.len()) };
    ensure!(job.error == 0, "fio failed with error {}", job.error);

    let direction = match work {
        FioWork::Read(_) => &job.read,
        FioWork::WriteGroups(_) | FioWork::Write(_) | FioWork::LayOut => &job.write,
    };
    let busy_share = (job.usr_cpu + job.sys_cpu) / 100.0;
    Ok(TransferSample {
        bytes: direction.io_bytes,
        elapsed: Duration::from_millis(direction.runtime),
        cpu: Duration::from_millis(job.job_runtime).mul_f64(busy_share.max(0.0)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// From fio 3.33, with the latency histograms cut out.
    const FIO_OUTPUT: &str = include_str!("fio_sample.json");

    #[test]
    fn a_fio_report_is_parsed() {
        let sample = parse(FIO_OUTPUT, FioWork::Read(Duration::ZERO)).unwrap();
        assert_eq!((sample.bytes, sample.elapsed), (1_335_193_600, Duration::from_millis(702)));
        assert!((sample.cpu.as_secs_f64() - 0.701 * 0.048_502_14).abs() < 1e-9);
        assert!((sample.gb_per_s() - 1.901_985).abs() < 1e-4);
        assert_eq!(parse(FIO_OUTPUT, FioWork::LayOut).unwrap().bytes, 0);
        let noted = format!("note: both iodepth >= 1 and synchronous I/O engine\n{FIO_OUTPUT}");
        assert_eq!(parse(&noted, FioWork::Read(Duration::ZERO)).unwrap(), sample);
    }

    #[test]
    fn a_failed_fio_job_is_an_error() {
        let failed = FIO_OUTPUT.replace("\"error\": 0", "\"error\": 2");
        assert!(parse(&failed, FioWork::LayOut).unwrap_err().to_string().contains("error 2"));
        for bad in ["", "fio: no such option", "{}", "{\"jobs\": []}"] {
            assert!(parse(bad, FioWork::LayOut).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn read_jobs_are_read_only_and_write_jobs_sync() {
        let job = |work| FioJob {
            file: Path::new("/data/a:b"),
            file_bytes: 4_096_000,
            block_bytes: 69_632,
            depth: 8,
            work,
        };
        let time = Duration::from_millis(1_500);
        let read = arguments(&job(FioWork::Read(time)));
        for wanted in [
            "--filename=/data/a\\:b",
            "--readonly",
            "--rw=randread",
            "--bs=69632",
            "--iodepth=8",
            "--size=4096000",
            "--direct=1",
            "--runtime=1500ms",
        ] {
            assert!(read.iter().any(|argument| argument == wanted), "{wanted} is not in {read:?}");
        }
        let groups = arguments(&job(FioWork::WriteGroups(time)));
        assert!(groups.contains(&"--fdatasync=8".to_owned()) && !groups.contains(&"--readonly".to_owned()));
        assert!(
            groups.contains(&"--ioengine=libaio".to_owned()),
            "fio's io_uring engine does not wait for syncs"
        );
        let write = arguments(&job(FioWork::Write(time)));
        assert!(write.contains(&"--end_fsync=1".to_owned()) && write.contains(&"--fixedbufs=1".to_owned()));
        let lay_out = arguments(&job(FioWork::LayOut));
        assert!(!lay_out.contains(&"--time_based".to_owned()), "the file is written once, to its end");
    }
}
