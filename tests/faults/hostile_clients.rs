//! Short attacks on every port. `hearth-chaos hostile` runs longer ones, and checks memory and latency.

use std::time::Duration;

use hearth_chaos::hostile_clients::{HostileOptions, run, tenants};

use crate::MACHINE_LOCK;

#[tokio::test(flavor = "multi_thread")]
async fn clients_are_served_during_and_after_every_attack() {
    let _machine = MACHINE_LOCK.lock().await;
    let options = HostileOptions { duration: Duration::from_millis(500), only: None, restarts: false };
    run(&options, &mut |result| assert!(result.is_serving, "{result:#?}"))
        .await
        .expect("every process is ready and serves its clients after its attack");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a long history, which `make test-faults` runs"]
async fn a_tenant_keeps_its_blocks_beside_a_greedy_one() {
    let _machine = MACHINE_LOCK.lock().await;
    let result = tenants::run(Duration::from_secs(2)).await.expect("the modest tenant is served");
    assert_eq!(result.kept_rate, 1.0, "{result:#?}");
}
