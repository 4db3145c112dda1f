//! The `hearth` CLI, for operators and scripts.
//!
//! | Where | What |
//! |---|---|
//! | `args/` | command line arguments and help texts |
//! | `commands/` | one module per group of commands |
//! | `connect.rs` | waiting for a node that is starting |
//! | `output.rs`, `exit.rs` | tables, JSON and exit statuses |

mod args;
mod commands;
mod connect;
mod exit;
mod output;
#[cfg(test)]
mod reference_tests;

use std::io::IsTerminal;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::{CommandFactory, Parser};
use clap_complete::Shell;
use hearth_client::{Client, ClientConfig, NODE_HEALTH_TARGET, Tls};
use hearth_daemon::variables::{trim_variables, with_empty_variables};
use tracing_subscriber::EnvFilter;

use crate::args::{Arguments, Command, ConnectionArgs, FabricCommand, OutputFormat};
use crate::exit::{BadRequest, ExitStatus};

/// Runs the command given in the process arguments, and returns its exit status.
pub fn main() -> ExitCode {
    trim_variables();
    let arguments = Arguments::try_parse()
        .unwrap_or_else(|error| with_empty_variables(error, &Arguments::command()).exit());
    start_logging();
    if let Command::Completion { shell } = arguments.command {
        print_completion_script(shell);
        return ExitCode::SUCCESS;
    }

    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("hearth: cannot start the async runtime: {error}");
            return ExitStatus::Failed.into();
        }
    };
    let result = runtime.block_on(run(arguments));
    // Dropping the runtime would wait for blocking calls that exceeded their deadline, such as a name lookup.
    runtime.shutdown_background();

    match result {
        Ok(status) => status.into(),
        Err(error) => {
            output::print_notice(format_args!("hearth: {error:#}"));
            ExitStatus::from_error(&error).into()
        }
    }
}

/// Sends the log to standard error: the events that `HEARTH_LOG` selects, or else warnings and errors.
fn start_logging() {
    let filter = match EnvFilter::try_from_env("HEARTH_LOG") {
        Ok(filter) => filter,
        // Commands report the failures of nodes themselves, if these affect the result.
        Err(_) => EnvFilter::new(format!("warn,{NODE_HEALTH_TARGET}=off")),
    };
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(std::io::stderr().is_terminal())
        .with_writer(std::io::stderr)
        .init();
}

fn print_completion_script(shell: Shell) {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Arguments::command(), "hearth", &mut script);
    output::print_verbatim(String::from_utf8_lossy(&script).trim_end());
}

/// Runs a command, and connects to the cluster first if the command needs that.
async fn run(arguments: Arguments) -> anyhow::Result<ExitStatus> {
    let Arguments { connection, output, mut command } = arguments;
    let tls_dir = connection.tls_dir.as_deref();

    if let Some(named) = &connection.namespace
        && command.uses_data_port()
        && *named != client_config(&connection)?.namespace()
    {
        return Err(BadRequest(format!(
            "only a namespace's certificate gives access to its blocks; set --tls-dir to the directory from \
             `hearth certs issue namespace/{named}`"
        ))
        .into());
    }

    // These commands need no running node.
    match command {
        Command::Run(engine) => {
            // The client checks the addresses and the certificate, and calls no node.
            Client::new(client_config(&connection)?)?;
            return commands::run_engine(output, *engine, &connection);
        }
        Command::Connect(agent) => return commands::connect_agent(output, agent).await,
        Command::Doctor(doctor) => return commands::doctor(output, doctor, &connection).await,
        Command::Size(size) if size.has_workload() => return commands::size(output, &size),
        Command::Certs(certs) => return commands::certs(output, certs),
        Command::Recover(recover) => return commands::recover(output, recover, tls_dir).await,
        _ => {}
    }

    let client = connect::connect(client_config(&connection)?).await?;
    // A purge names its namespace in the request, which every release reads.
    if !matches!(command, Command::Purge(_)) {
        check_named_namespace(&client).await?;
    }
    if let Some((layout, hashes)) = command.blocks_mut() {
        commands::select_served_model(&client, layout, hashes).await?;
    }

    let status = run_with_client(&client, output, command, tls_dir).await?;
    if status == ExitStatus::Missed {
        // A block's result names only the failure kind, such as `unreachable`.
        for failure in client.diagnostics().failures() {
            output::print_notice(format_args!("hearth: cannot use {failure}"));
        }
    }
    Ok(status)
}

/// Refuses `--namespace` while the cluster may have nodes of 0.1.0, which would run the command in the default namespace.
async fn check_named_namespace(client: &Client) -> anyhow::Result<()> {
    const VERSION_OF_FIRST_RELEASE: u32 = 1;
    let is_named = client.config().namespace_of_calls() != client.config().namespace();
    if is_named && client.admin().policy().await?.finalized_version <= VERSION_OF_FIRST_RELEASE {
        let problem = "--namespace needs a finished upgrade; run `hearth upgrade finalize`, or use the tenant's certificate";
        return Err(BadRequest(problem.into()).into());
    }
    Ok(())
}

/// Returns the settings of the client. Prints a warning if its certificate has a problem.
fn client_config(connection: &ConnectionArgs) -> anyhow::Result<ClientConfig> {
    let mut config = ClientConfig::new(connection.addresses());
    config.cluster = connection.cluster_id;
    config.named_namespace.clone_from(&connection.namespace);
    config.deadline = Duration::from_millis(connection.deadline_ms);
    if let Some(dir) = &connection.tls_dir {
        let tls = Tls::read(dir)?;
        if let Some(problem) = tls.problem() {
            eprintln!("hearth: warning: {problem}");
        }
        config.tls = Some(tls);
    }
    Ok(config)
}

async fn run_with_client(
    client: &Client,
    output: OutputFormat,
    command: Command,
    tls_dir: Option<&Path>,
) -> anyhow::Result<ExitStatus> {
    match command {
        Command::Status => commands::status(client, output).await,
        Command::Nodes => commands::nodes(client, output).await,
        Command::Put(put) => commands::put(client, output, put).await,
        Command::Get(get) => commands::get(client, output, get).await,
        Command::Locate(locate) => commands::locate(client, output, locate).await,
        Command::Lookup(lookup) => commands::lookup(client, output, lookup).await,
        Command::Place(place) => commands::place(client, output, *place).await,
        Command::Explain(explain) => commands::explain(client, output, explain).await,
        Command::Complete(complete) => commands::complete(client, output, complete).await,
        Command::Pin(pin) => commands::pin(client, output, pin).await,
        Command::Unpin { id } => commands::unpin(client, output, id).await,
        Command::Pins => commands::pins(client, output).await,
        Command::Retain(retain) => commands::retain(client, output, retain).await,
        Command::Demote(demote) => commands::demote(client, output, demote).await,
        Command::Prefetch(prefetch) => commands::prefetch(client, output, prefetch).await,
        Command::Namespace { command } => commands::namespace(client, output, command).await,
        Command::Purge(purge) => commands::purge(client, output, purge).await,
        Command::Policy { command } => commands::policy(client, output, command).await,
        Command::Node(command) => commands::node(client, output, command).await,
        Command::Directory { command } => commands::directory(client, output, command).await,
        Command::Fabric(FabricCommand::Probe(probe)) => commands::probe(client, output, probe).await,
        Command::EngineConfig(engine) => commands::engine_config(client, output, *engine, tls_dir).await,
        Command::Verify(verify) => commands::verify(client, output, verify).await,
        Command::Upgrade(command) => commands::upgrade(client, output, command).await,
        Command::Size(_) => commands::hit_rates(client, output).await,
        // `main` and `run` handle these commands before they connect.
        Command::Run(_)
        | Command::Connect(_)
        | Command::Doctor(_)
        | Command::Certs(_)
        | Command::Recover(_)
        | Command::Completion { .. } => Ok(ExitStatus::Done),
    }
}
