//! The `hearthd` program: reads its settings and runs one node in this process.

use std::process::ExitCode;

use hearth_server::config::Config;
use hearth_server::config::sources::SettingSources;
use hearth_server::process;
use hearth_server::telemetry::LogFormat;

/// Block reports and log entries are large and short-lived. The system allocator would return their pages to
/// the kernel after each use.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let sources =
        SettingSources::parse(Config::command(), std::env::args_os()).unwrap_or_else(|error| error.exit());
    let mut logs_json = false;
    let result = Config::read(&sources).map_err(anyhow::Error::from).and_then(|config| {
        if config.print_config {
            print_config(&config);
            return Ok(());
        }
        logs_json = config.log_format == LogFormat::Json;
        process::run(config)
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if logs_json && tracing::enabled!(tracing::Level::ERROR) => {
            tracing::error!("{}", format_with_causes(&error));
            ExitCode::FAILURE
        }
        Err(error) => {
            eprintln!("hearthd: {}", format_with_causes(&error));
            ExitCode::FAILURE
        }
    }
}

/// Formats an error with its causes. Causes that the message already contains are omitted.
fn format_with_causes(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

#[allow(clippy::print_stdout)]
fn print_config(config: &Config) {
    print!("{}", config.to_toml());
}
