//! The `hearth-bench-pool` program: `hearth-bench` with the feature `sim`, which a release does not have.

/// The allocator of hearthd, because some benchmarks run parts of hearthd in their own processes.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    hearth_bench::main()
}
