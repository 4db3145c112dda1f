//! The `hearth-bench-pool` binary: `hearth-bench` with the feature `sim`, which a release does not have.

/// hearthd's allocator, because some benchmarks run parts of hearthd in-process.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    hearth_bench::main()
}
