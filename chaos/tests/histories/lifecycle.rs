//! Events in the life of a cluster. `hearth-chaos lifecycle` runs more.

use std::time::Duration;

use hearth_chaos::lifecycle::{LifecycleOptions, formation, run};

use crate::{MACHINE_LOCK, seed};

#[tokio::test(flavor = "multi_thread")]
async fn nodes_recover_from_every_event_by_themselves() {
    let (_machine, seed) = (MACHINE_LOCK.lock().await, seed());
    let options = LifecycleOptions { seed, duration: Duration::from_secs(45), tasks: 2 };
    let outcome = run(options).await.expect("every node becomes ready after every event");
    eprintln!("seed {seed}: {outcome:#?}");
    assert_eq!(outcome.findings.violations, Vec::<String>::new(), "seed {seed}");
    assert!(outcome.recoveries.len() > 2, "too few events: {outcome:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn simultaneous_first_starts_form_one_cluster() {
    let (_machine, first) = (MACHINE_LOCK.lock().await, seed());
    for seed in [first, first ^ 1] {
        formation::run(seed).await.unwrap_or_else(|error| panic!("seed {seed}: {error:#}"));
    }
}
