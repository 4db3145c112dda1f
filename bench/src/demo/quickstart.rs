//! `quickstart`: the commands of a newcomer who has only the wheel, in a new Python environment and home folder.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use hearth_tests::{TestCluster, free_port, http_get};
use hearth_workload::{Figure, Goal};
use tokio::process::Command;

use crate::ReportArgs;

/// Goal for the time from the installation until a node is ready, in seconds.
const READY_GOAL_S: f64 = 60.0;
/// Goal for all commands, in seconds.
const TOTAL_GOAL_S: f64 = 300.0;
const COMMANDS_GOAL: f64 = 5.0;
const START_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, Args)]
pub(crate) struct QuickstartArgs {
    /// The wheel of `make dist`.
    #[arg(value_name = "WHEEL")]
    wheel: PathBuf,
    /// Python 3.11 or newer.
    #[arg(long, env = "PYTHON", default_value = "python3", value_name = "PROGRAM")]
    python: PathBuf,
    #[command(flatten)]
    report: ReportArgs,
}

/// A shell in which no program of Hearth is installed. It counts its commands.
struct NewcomerShell<'a> {
    home: &'a Path,
    /// Free ports for control, blocks and HTTP, in place of the default ones.
    ports: [u16; 3],
    commands: u32,
}

impl NewcomerShell<'_> {
    fn command(&mut self, line: &str) -> Command {
        eprintln!("$ {line}");
        self.commands += 1;
        let [control, data, http] = self.ports.map(|port| format!("127.0.0.1:{port}"));
        let mut command = Command::new("/bin/sh");
        command.args(["-c", &format!("exec {line}")]).current_dir(self.home).env_clear().kill_on_drop(true);
        command.env("HOME", self.home).env("PATH", self.home.join("venv/bin"));
        command.env("HEARTH_SOCKET_DIR", self.home.join("sockets")).env("HEARTH_ADDR", &control);
        command.envs([
            ("HEARTH_LISTEN", control),
            ("HEARTH_DATA_LISTEN", data),
            ("HEARTH_HTTP_LISTEN", http),
        ]);
        command
    }

    async fn output(&mut self, line: &str) -> anyhow::Result<String> {
        let output = self.command(line).output().await?;
        ensure!(output.status.success(), "`{line}` failed: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }
}

/// Runs the commands. Returns false if the block differs, or if `--check` is set and a goal was missed.
pub(crate) async fn run(args: QuickstartArgs) -> anyhow::Result<bool> {
    let folder = tempfile::tempdir()?;
    let home = folder.path();
    let name = args.wheel.file_name().context("WHEEL is no file")?;
    std::fs::copy(&args.wheel, home.join(name))
        .with_context(|| format!("cannot read {}", args.wheel.display()))?;
    let created = Command::new(&args.python).args(["-m", "venv"]).arg(home.join("venv")).status().await;
    ensure!(created.is_ok_and(|status| status.success()), "cannot create a Python environment; set --python");
    let block: Vec<u8> = (0..1 << 20).map(|_| rand::random()).collect();
    std::fs::write(home.join("block"), &block)?;

    let mut shell = NewcomerShell { home, ports: [free_port(), free_port(), free_port()], commands: 0 };
    let began = Instant::now();
    shell.output("pip install --no-index hearth_kv-*.whl").await?;
    let log = home.join("hearthd.log");
    let mut node =
        shell.command("hearthd").stdout(Stdio::null()).stderr(std::fs::File::create(&log)?).spawn()?;
    TestCluster::wait_until("the node is ready", START_TIMEOUT, async || {
        let is_ready =
            http_get(shell.ports[2], "/readyz", START_TIMEOUT).await.is_ok_and(|(status, _)| status == 200);
        is_ready || !matches!(node.try_wait(), Ok(None))
    })
    .await?;
    ensure!(node.try_wait()?.is_none(), "hearthd has ended: {}", std::fs::read_to_string(log)?);
    let ready_s = began.elapsed().as_secs_f64();
    let stored = shell.output("hearth put block").await?;
    let hash = stored.split(|character: char| !character.is_ascii_hexdigit()).find(|word| word.len() == 64);
    shell.output(&format!("hearth get {} --out copy", hash.context("`hearth put` printed no hash")?)).await?;
    let flags = shell.output("hearth engine-config vllm").await?;
    ensure!(flags.contains("HearthConnector"), "`hearth engine-config` printed no connector: {flags}");
    let figures = vec![
        Figure::new("installed, node ready", "s", ready_s).with_goal(Goal::AtMost(READY_GOAL_S)),
        Figure::new("block stored and read, flags printed", "s", began.elapsed().as_secs_f64())
            .with_goal(Goal::AtMost(TOTAL_GOAL_S)),
        Figure::new("commands", "", f64::from(shell.commands)).with_goal(Goal::AtMost(COMMANDS_GOAL)),
    ];
    node.kill().await?;
    let is_equal = std::fs::read(home.join("copy"))? == block;
    args.report.conclude(figures, u64::from(!is_equal), None)
}
