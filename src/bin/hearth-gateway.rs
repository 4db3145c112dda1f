//! The `hearth-gateway` program.

use hearth_gateway::startup;
use hearth_gateway::startup::config::Settings;
use hearth_server::config::sources::SettingSources;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let sources =
        SettingSources::parse(Settings::command(), std::env::args_os()).unwrap_or_else(|error| error.exit());
    let settings = Settings::read(&sources)?;
    startup::run(settings).await
}
