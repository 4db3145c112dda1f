//! Tests of `hearth-bench demo`, which fails without cache hits and always removes its processes and data, and of
//! `hearth-bench replay`, which uses a running cluster.

use std::path::Path;
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

use hearth_harness::{TIMEOUT, program_path};
use rustix::process::{Pid, Signal, kill_process};

use crate::support::{start_nodes, wait_until};

/// Returns the command of a small demo with its data in `folder`.
fn demo(folder: &Path, flags: &[&str]) -> Command {
    let mut command = Command::new(program_path("hearth-bench").expect("hearth-bench is built"));
    command
        .args(["demo", "--host-capacity", "256MiB", "--nvme-capacity", "512MiB", "--agents", "1"])
        .args(["--out".as_ref(), folder.join("report").as_os_str()])
        .args(flags)
        .env("TMPDIR", folder);
    command
}

fn run(folder: &Path, flags: &[&str]) -> (Output, String) {
    let output = demo(folder, flags).output().expect("the demo runs");
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    (output, error)
}

/// Returns the number of hearthd processes with data in `folder`.
fn processes_of(folder: &Path) -> usize {
    let folder = folder.to_str().expect("a printable path");
    let is_of_folder = |entry: &std::fs::DirEntry| {
        // The process may have ended meanwhile.
        let line = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&line).contains(&format!("--data-dir\0{folder}"))
    };
    std::fs::read_dir("/proc").expect("Linux").flatten().filter(is_of_folder).count()
}

/// Returns the files in `folder` except the report.
fn leftover_files(folder: &Path) -> Vec<std::ffi::OsString> {
    let entries = std::fs::read_dir(folder).expect("the folder is there").flatten();
    entries.map(|entry| entry.file_name()).filter(|name| name != "report").collect()
}

async fn wait_exit(child: &mut Child) -> ExitStatus {
    let until = Instant::now() + TIMEOUT;
    loop {
        if let Some(status) = child.try_wait().expect("a child can be waited for") {
            return status;
        }
        assert!(Instant::now() < until, "the demo did not end");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[test]
fn a_successful_demo_prints_a_conclusion_and_leaves_only_its_report() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (output, error) = run(folder.path(), &["--requests", "12", "--deadline-ms", "60000"]);
    assert_eq!(output.status.code(), Some(0), "{error}");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(printed.contains("3 node(s) served 12 requests"), "{printed}");
    assert!(printed.contains("What to try next"), "{printed}");
    assert!(
        folder.path().join("report/replay.svg").is_file()
            && folder.path().join("report/replay.json").is_file()
    );
    assert_eq!((leftover_files(folder.path()), processes_of(folder.path())), (Vec::new(), 0));
}

#[test]
fn a_demo_without_hits_fails_with_the_reason() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (output, error) = run(folder.path(), &["--requests", "12", "--nodes", "1", "--deadline-ms", "1"]);
    assert_eq!(output.status.code(), Some(5), "{error}");
    assert!(error.contains("hearth-bench: "), "{error}");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(!printed.contains("What this demo has shown"), "{printed}");
    assert_eq!((leftover_files(folder.path()), processes_of(folder.path())), (Vec::new(), 0));
}

#[tokio::test]
async fn an_interrupted_demo_stops_its_nodes_and_removes_its_data() {
    for (nodes, signal) in [(1, Signal::TERM), (3, Signal::INT)] {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let mut child = demo(folder.path(), &["--requests", "100000"])
            .stderr(Stdio::null())
            .spawn()
            .expect("the demo starts");
        wait_until("the demo has started its nodes", async || processes_of(folder.path()) >= nodes).await;
        kill_process(Pid::from_raw(child.id() as i32).expect("a pid"), signal).expect("the demo is running");
        let status = wait_exit(&mut child).await;
        assert_eq!(status.code(), Some(1), "{signal:?}");
        assert_eq!(
            (leftover_files(folder.path()), processes_of(folder.path())),
            (Vec::new(), 0),
            "{signal:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_verifies_every_byte_and_writes_a_report() {
    let cluster = start_nodes(3).await;
    let address = cluster.nodes[0].control_address();
    let folder = tempfile::tempdir().expect("a temporary folder");
    let [trace, broken, plot, json] =
        ["trace.jsonl", "broken.jsonl", "replay.svg", "replay.json"].map(|name| folder.path().join(name));
    let replay = |trace: &Path| {
        let output = Command::new(program_path("hearth-bench").expect("hearth-bench is built"))
            .args(["replay", "--concurrency", "1", "--addr", &address])
            .args(["--trace".as_ref(), trace.as_os_str()])
            .args(["--plot".as_ref(), plot.as_os_str()])
            .args(["--json".as_ref(), json.as_os_str()])
            .output()
            .expect("the replay runs");
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let requests: Vec<String> = (0..20)
        .map(|i| {
            let ids: Vec<String> = (0..=i).map(|id| id.to_string()).collect();
            let (ids, tokens) = (ids.join(","), (i + 1) * 512);
            format!(r#"{{"timestamp":{i},"input_length":{tokens},"output_length":1,"hash_ids":[{ids}]}}"#)
        })
        .collect();
    std::fs::write(&trace, requests.join("\n")).expect("writable");
    let (code, error) = replay(&trace);
    assert_eq!(code, Some(0), "{error}");
    let report = std::fs::read(&json).expect("the report was written");
    let report: serde_json::Value = serde_json::from_slice(&report).expect("a JSON document");
    assert_eq!(report["wrong"], 0);
    let figures = report["figures"].as_array().expect("a list");
    let hits =
        figures.iter().find(|figure| figure["name"] == "hit rate, blocks").expect("the figure is reported");
    assert!(hits["ours"].as_f64().expect("a number") > 0.0, "{hits}");
    let drawn = std::fs::read_to_string(&plot).expect("the plot was written");
    assert!(drawn.starts_with("<svg") && drawn.trim_end().ends_with("</svg>"));

    std::fs::write(&broken, format!("{}\nnot a request\n", requests[0])).expect("writable");
    let (code, error) = replay(&broken);
    assert!(code == Some(1) && error.contains("line 2"), "{code:?} {error}");
    let (code, error) = replay(Path::new("/nonexistent/trace"));
    assert_eq!(code, Some(1), "{error}");
    assert_eq!(error.matches("No such file").count(), 1, "a cause is reported once: {error}");
}
