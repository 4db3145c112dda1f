//! A hearthd process that is killed when it is dropped.

use std::fs::File;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use hearth_proto::limits::RAFT_ELECTION_MS_MAX;
use rustix::process::{
    Pid, Resource, Rlimit, Signal, WaitId, WaitIdOptions, getrlimit, kill_process, prlimit, waitid,
};

use crate::deadline::{POLL_INTERVAL, TIMEOUT};
use crate::fake_clock::{FakeClock, write_offset};
use crate::http::http_get_from;
use crate::ports::free_port;

/// Timeout of one readiness request, after which a wait for readiness sends the next one.
const READY_CALL_TIMEOUT: Duration = Duration::from_secs(5);
const _: () =
    assert!(READY_CALL_TIMEOUT.as_millis() < TIMEOUT.as_millis(), "a wait has time for several requests");
/// How many node log lines error messages include.
const LOG_TAIL_LINES: usize = 30;

/// The configuration with which a test starts one node process.
#[derive(Debug, Clone)]
pub struct NodeOptions {
    /// Value of `--host-capacity`.
    pub host_capacity: String,
    /// Value of `--nvme-capacity`. Empty if `extra` contains the slabs.
    pub nvme_capacity: String,
    /// Value of `--election-timeout-ms`.
    pub election_timeout_ms: u64,
    /// Value of `--prefault-arena`.
    pub is_arena_prefaulted: bool,
    /// Additional flags. `{data}` stands for the data directory.
    pub extra: Vec<String>,
    /// Whether the gRPC services listen on 0.0.0.0.
    pub on_all_addresses: bool,
    /// The network of the node. `None` means loopback.
    pub network: Option<NodeNetwork>,
    /// Replaces the names of hosts for the node. [`can_replace_hosts`] returns whether this machine allows that.
    pub hosts: Option<NodeHosts>,
    /// Allows [`NodeProcess::set_clock`]. Without it the node uses the system clock.
    pub clock: Option<FakeClock>,
    /// Additional environment variables, such as those of a fake host.
    pub environment: Vec<(String, String)>,
}

/// A network namespace and the address of a node in it. Creating one needs root.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeNetwork {
    /// Name of the namespace for `ip netns`.
    pub namespace: String,
    /// The address on which the node listens.
    pub address: Ipv4Addr,
}

/// The host names that a node resolves, including its own.
#[derive(Debug, Clone)]
pub struct NodeHosts {
    /// The file that the node sees as `/etc/hosts`.
    pub file: PathBuf,
    /// Value of `--advertise-host`.
    pub advertised_name: String,
}

impl Default for NodeOptions {
    /// Options for tests that run several clusters concurrently. Heartbeats and arena allocation would otherwise take half
    /// their CPU time.
    fn default() -> Self {
        Self {
            election_timeout_ms: 3 * RAFT_ELECTION_MS_MAX,
            is_arena_prefaulted: false,
            ..Self::production()
        }
    }
}

impl NodeOptions {
    /// Options for a small node with hearthd's defaults, for benchmarks and fault histories.
    pub fn production() -> Self {
        Self {
            host_capacity: "256MiB".into(),
            nvme_capacity: "1GiB".into(),
            election_timeout_ms: RAFT_ELECTION_MS_MAX,
            is_arena_prefaulted: true,
            extra: Vec::new(),
            on_all_addresses: false,
            network: None,
            hosts: None,
            clock: None,
            environment: Vec::new(),
        }
    }

    /// Options for a low-memory node without a disk tier, with these additional flags.
    pub fn minimal(flags: &[&str]) -> Self {
        let mut extra = vec!["--router-memory=4MiB".to_owned()];
        extra.extend(flags.iter().map(ToString::to_string));
        Self { host_capacity: "128MiB".into(), nvme_capacity: "0".into(), extra, ..Self::default() }
    }
}

/// A hearthd process with its ports and its directory. Dropping it kills the process.
#[derive(Debug)]
pub struct NodeProcess {
    /// The address on which the node listens.
    pub host: Ipv4Addr,
    /// Port of the gRPC services.
    pub control_port: u16,
    /// Port of the block service.
    pub data_port: u16,
    /// Port of health and metrics.
    pub http_port: u16,
    /// Value of `--join`, if any.
    pub join: Option<String>,
    /// Value of `--name`, if any. With it, a node whose disk is lost replaces its old record also at another address.
    pub name: Option<String>,
    folder: PathBuf,
    /// The options of the next start.
    pub options: NodeOptions,
    child: Option<Child>,
}

impl NodeProcess {
    /// Starts a node with its data in `folder`. Does not wait until it is ready.
    ///
    /// # Errors
    /// The binary or the directory cannot be used.
    pub fn start(folder: PathBuf, join: Option<String>, options: NodeOptions) -> anyhow::Result<Self> {
        let mut node = Self::new(folder, join, options)?;
        node.launch()?;
        Ok(node)
    }

    /// Chooses a node's ports and creates its directory. [`Self::launch`] starts it.
    ///
    /// # Errors
    /// The directory cannot be used.
    pub fn new(folder: PathBuf, join: Option<String>, options: NodeOptions) -> anyhow::Result<Self> {
        std::fs::create_dir_all(&folder)?;
        if options.clock.is_some() {
            write_offset(&clock_file(&folder), 0)?;
        }
        let host = match &options.network {
            Some(network) => network.address,
            None => Ipv4Addr::LOCALHOST,
        };
        Ok(Self {
            host,
            control_port: free_port(),
            data_port: free_port(),
            http_port: free_port(),
            folder,
            join,
            name: None,
            options,
            child: None,
        })
    }

    /// Gives the stopped node other ports, as if it had moved to another host.
    pub fn change_ports(&mut self) {
        self.control_port = free_port();
        self.data_port = free_port();
        self.http_port = free_port();
    }

    /// Starts the process with the node's current ports, directory and options, and appends its output to the node's log.
    /// Does not wait until it is ready.
    ///
    /// # Errors
    /// The process is still running, or cannot be started.
    pub fn launch(&mut self) -> anyhow::Result<()> {
        if self.is_running() {
            bail!("the node is already running");
        }
        let log = File::options().create(true).append(true).open(self.log_path())?;
        // The operator creates a cold node's directory.
        if self.is_cold() {
            std::fs::create_dir_all(self.data_dir())?;
        }

        let mut command = self.hearthd_command()?;
        self.add_flags(&mut command);
        command.envs(self.options.environment.clone());
        if let Some(clock) = &self.options.clock {
            clock.apply(&mut command, &clock_file(&self.folder));
        }
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);

        self.child = Some(command.spawn().context("cannot start hearthd")?);
        Ok(())
    }

    /// Whether the node is the tier of remote storage, and so never votes.
    pub(crate) fn is_cold(&self) -> bool {
        self.options.extra.iter().any(|flag| flag == "--cold")
    }

    /// Returns a command that runs hearthd: in the node's network namespace if it has one, or else with its own
    /// `/etc/hosts` if it has that. [`Self::add_flags`] adds the node's other flags.
    fn hearthd_command(&self) -> anyhow::Result<Command> {
        let hearthd = hearthd_binary()?;
        if let Some(network) = &self.options.network {
            // `ip` replaces itself by hearthd, so signals reach hearthd.
            let mut command = Command::new("ip");
            // The address in the namespace is not loopback, so hearthd needs `--insecure` to listen there without TLS.
            command.args(["netns", "exec", &network.namespace]).arg(hearthd).arg("--insecure");
            return Ok(command);
        }
        if let Some(hosts) = &self.options.hosts {
            let mut command = command_with_hosts(&hosts.file);
            command.arg(hearthd).args(["--advertise-host", &hosts.advertised_name]);
            return Ok(command);
        }
        Ok(Command::new(hearthd))
    }

    /// Adds the flags for the node's directory, addresses and options to a command that runs hearthd.
    fn add_flags(&self, command: &mut Command) {
        let data_dir = self.data_dir();
        command.arg("--data-dir").arg(&data_dir);

        if self.options.on_all_addresses {
            // hearthd needs `--insecure` to listen beyond loopback without TLS.
            command.args(["--listen", &format!("0.0.0.0:{}", self.control_port), "--insecure"]);
        } else {
            command.args(["--listen", &self.control_address()]);
        }
        command.args(["--data-listen", &format!("{}:{}", self.host, self.data_port)]);
        command.args(["--http-listen", &format!("{}:{}", self.host, self.http_port)]);

        command.args(["--host-capacity", &self.options.host_capacity]);
        command.arg(format!("--election-timeout-ms={}", self.options.election_timeout_ms));
        command.arg(format!("--prefault-arena={}", self.options.is_arena_prefaulted));
        for flag in &self.options.extra {
            command.arg(flag.replace("{data}", &data_dir.to_string_lossy()));
        }
        if !self.options.nvme_capacity.is_empty() {
            command.args(["--nvme-capacity", &self.options.nvme_capacity]);
        }
        if let Some(seed) = &self.join {
            command.args(["--join", seed]);
        }
        if let Some(name) = &self.name {
            command.args(["--name", name]);
        }
    }

    /// Returns the address of the gRPC services, `host:port`.
    pub fn control_address(&self) -> String {
        format!("{}:{}", self.host, self.control_port)
    }

    /// Returns the node's data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.folder.join("data")
    }

    /// Returns the path of the node's log.
    pub fn log_path(&self) -> PathBuf {
        self.folder.join("hearthd.log")
    }

    /// Returns the process id, or `None` if the process was not started, or was killed or awaited since. A process that has
    /// exited on its own keeps its id; [`Self::is_running`] detects that.
    pub fn process_id(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Whether the process is running.
    pub fn is_running(&mut self) -> bool {
        let Some(child) = &mut self.child else { return false };
        matches!(child.try_wait(), Ok(None))
    }

    /// Waits until /readyz returns 200.
    ///
    /// # Errors
    /// The process exited, or `timeout` has passed. The message contains the end of its log.
    pub async fn wait_ready(&mut self, timeout: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + timeout;
        loop {
            let answer = http_get_from(self.host, self.http_port, "/readyz", READY_CALL_TIMEOUT).await;
            if matches!(answer, Ok((200, _))) {
                return Ok(());
            }
            if !self.is_running() {
                let status = self.child.as_mut().map(Child::try_wait);
                bail!("hearthd ended before it was ready, with {status:?}:\n{}", self.log_tail());
            }
            if Instant::now() > deadline {
                bail!(
                    "hearthd was not ready within {timeout:?}, and answered {answer:?}:\n{}",
                    self.log_tail()
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Kills the process (SIGKILL), as a crash would, and reaps it.
    ///
    /// # Errors
    /// The process is not running.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        let mut child = self.child.take().context("the node is not running")?;
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// Pauses the process (SIGSTOP), and waits until all of its threads have stopped. On a busy machine they continue
    /// for some time after the signal.
    ///
    /// # Errors
    /// The process is not running, or exited instead.
    pub fn pause(&self) -> anyhow::Result<()> {
        self.signal(Signal::STOP)?;
        // NOWAIT leaves the status for the later call that reaps the process.
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        let status = waitid(WaitId::Pid(self.pid()?), options)?.context("waitid returned no status")?;
        ensure!(status.stopped(), "the node ended instead of being paused");
        Ok(())
    }

    /// Resumes a paused process (SIGCONT).
    ///
    /// # Errors
    /// The process is not running.
    pub fn resume(&self) -> anyhow::Result<()> {
        self.signal(Signal::CONT)
    }

    /// Sets a soft resource limit for the running process. `None` raises it to the calling process's hard limit.
    ///
    /// # Errors
    /// The process is not running.
    pub fn set_limit(&self, resource: Resource, limit: Option<u64>) -> anyhow::Result<()> {
        let maximum = getrlimit(resource).maximum;
        let current = limit.or(maximum);
        prlimit(Some(self.pid()?), resource, Rlimit { current, maximum })?;
        Ok(())
    }

    /// Sets the offset of the node's clock from the system clock. It persists across restarts.
    ///
    /// # Errors
    /// The node was started without [`NodeOptions::clock`].
    pub fn set_clock(&self, offset_ms: i64) -> anyhow::Result<()> {
        ensure!(self.options.clock.is_some(), "the node uses the system clock; set NodeOptions::clock");
        Ok(write_offset(&clock_file(&self.folder), offset_ms)?)
    }

    /// Shuts the process down gracefully (SIGTERM) and waits for it to exit.
    ///
    /// # Errors
    /// The process does not exit within `timeout`.
    pub async fn stop(&mut self, timeout: Duration) -> anyhow::Result<ExitStatus> {
        self.signal(Signal::TERM)?;
        self.wait_exit(timeout).await
    }

    /// Waits until the process exits on its own, and returns its exit status.
    ///
    /// # Errors
    /// The process does not exit within `timeout`.
    pub async fn wait_exit(&mut self, timeout: Duration) -> anyhow::Result<ExitStatus> {
        let deadline = Instant::now() + timeout;
        loop {
            let child = self.child.as_mut().context("the node is not running")?;
            if let Some(status) = child.try_wait()? {
                self.child = None;
                return Ok(status);
            }
            if Instant::now() > deadline {
                bail!("hearthd did not end within {timeout:?}:\n{}", self.log_tail());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the node's log; empty if it has none yet.
    pub fn read_log(&self) -> String {
        std::fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    /// Returns the last 30 lines of the node's log.
    pub fn log_tail(&self) -> String {
        let log = self.read_log();
        let lines: Vec<&str> = log.lines().collect();
        let first_line = lines.len().saturating_sub(LOG_TAIL_LINES);
        lines[first_line..].join("\n")
    }

    fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        Ok(kill_process(self.pid()?, signal)?)
    }

    fn pid(&self) -> anyhow::Result<Pid> {
        let child = self.child.as_ref().context("the node is not running")?;
        Pid::from_raw(i32::try_from(child.id())?).context("a child has a pid")
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Ignore errors: the process may have already exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Returns a command that mounts the file `hosts` over `/etc/hosts` in a new mount namespace, and then executes the command
/// that the caller appends as arguments. The process keeps its id, so signals reach that command.
fn command_with_hosts(hosts: &Path) -> Command {
    let mut command = Command::new("unshare");
    // A user other than root becomes root in a namespace of its own.
    if !rustix::process::geteuid().is_root() {
        command.arg("--map-root-user");
    }
    command.args(["--mount", "sh", "-c", "mount --bind \"$0\" /etc/hosts && exec \"$@\""]).arg(hosts);
    command
}

/// Whether this machine allows [`NodeOptions::hosts`], which needs mount namespaces.
pub fn can_replace_hosts() -> bool {
    let output = command_with_hosts(Path::new("/etc/hosts")).arg("true").output();
    output.is_ok_and(|output| output.status.success())
}

/// Returns the clock offset file for the node in `folder`.
fn clock_file(folder: &Path) -> PathBuf {
    folder.join("clock")
}

/// Returns the path to this build's hearthd binary, or to the one named by `HEARTH_TEST_HEARTHD`.
///
/// # Errors
/// The binary was not built.
pub fn hearthd_binary() -> anyhow::Result<PathBuf> {
    match std::env::var_os("HEARTH_TEST_HEARTHD") {
        Some(path) => Ok(path.into()),
        None => program_path("hearthd"),
    }
}

/// Returns a command that runs this build's `hearth` against the node at `address`.
///
/// # Panics
/// The binary was not built.
pub fn hearth_command(address: &str) -> Command {
    let mut command = Command::new(program_path("hearth").expect("hearth is built"));
    command.args(["--addr", address]).env("HEARTH_DEADLINE_MS", TIMEOUT.as_millis().to_string());
    command
}

/// Returns the path to this build's binary `name`.
///
/// A test gets the path from Cargo, which has just built the binary. Benchmarks use the binaries in their own directory.
/// Cargo keeps tests and binaries in different directories, so a test never finds a binary from an earlier build.
///
/// # Errors
/// The binary was not built, or the test is not in the package that owns it.
pub fn program_path(name: &str) -> anyhow::Result<PathBuf> {
    let variable = format!("CARGO_BIN_EXE_{name}");
    if let Some(path) = std::env::var_os(&variable) {
        return Ok(path.into());
    }
    let path = std::env::current_exe()?.with_file_name(name);
    if !path.is_file() {
        bail!(
            "{} does not exist, and {variable} is not set: run `make build` for a benchmark, or `cargo test` for a test in tests/",
            path.display()
        );
    }
    Ok(path)
}
