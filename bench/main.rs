//! The `hearth-bench` program: the demo and the benchmarks.

/// The allocator of hearthd, because some benchmarks run parts of hearthd in their own processes.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    hearth_bench::main()
}
