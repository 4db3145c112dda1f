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
    let config = match Config::read(&sources) {
        Ok(config) => config,
        Err(error) => {
            print_error(&error.into());
            return ExitCode::FAILURE;
        }
    };
    if config.print_config {
        print_config(&config);
        return ExitCode::SUCCESS;
    }

    let log_format = config.log_format;
    let Err(error) = process::run(config) else { return ExitCode::SUCCESS };
    // The log shares stderr, where a plain line would not be valid JSON.
    if log_format == LogFormat::Json && tracing::enabled!(tracing::Level::ERROR) {
        tracing::error!("{}", format_with_causes(&error));
    } else {
        print_error(&error);
    }
    ExitCode::FAILURE
}

fn print_error(error: &anyhow::Error) {
    eprintln!("hearthd: {}", format_with_causes(error));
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
