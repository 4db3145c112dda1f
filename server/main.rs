//! The `hearthd` program: reads its settings and runs one node in this process.

/// Block reports and log entries are large and short-lived. The system allocator would return their pages to
/// the kernel after each use.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    hearth_server::main()
}
