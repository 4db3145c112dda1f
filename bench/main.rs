//! The `hearth-bench` binary: the demo and the benchmarks.

/// hearthd's allocator, because some benchmarks run parts of hearthd in-process.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    hearth_bench::main()
}
