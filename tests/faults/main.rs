//! Faults and attacks on real processes. They need the whole machine, so only `make test SUITE=faults` runs them.

mod gray;
mod hostile_clients;
mod real_processes;

/// A lock that every test with processes takes, so that the tests of this program do not slow each other down.
static MACHINE_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Returns the first seed. `HEARTH_CHAOS_SEED` sets it, to repeat a history.
fn seed() -> u64 {
    std::env::var("HEARTH_CHAOS_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1)
}
