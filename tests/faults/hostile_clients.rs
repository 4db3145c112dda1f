//! Short attacks on every port. `hearth-chaos hostile` runs longer ones, and checks memory and latency.

use std::time::Duration;

use hearth_chaos::hostile_clients::{HostileOptions, calls, run, tenants};

use crate::MACHINE_LOCK;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "floods that occupy every core, which `make test SUITE=faults` runs"]
async fn clients_are_served_during_and_after_every_attack() {
    let _machine = MACHINE_LOCK.lock().await;
    let options = HostileOptions { duration: Duration::from_millis(500), only: None, restarts: false };
    run(&options, &mut |result| assert!(result.is_serving, "{result:#?}"))
        .await
        .expect("every process is ready and serves its clients after its attack");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "floods that occupy every core, which `make test SUITE=faults` runs"]
async fn no_call_of_any_role_stops_a_node() {
    let _machine = MACHINE_LOCK.lock().await;
    let result = calls::run(16).await.expect("the node serves without a panic");

    // The page is generated from the node's table, and another test keeps it current.
    let page = include_str!("../../docs/reference/permissions.md");
    for row in page.lines().filter(|line| line.starts_with("| `")) {
        let floods = result.floods.iter().filter(|flood| row.starts_with(&format!("| `{}` ", flood.call)));
        let reached = floods.filter(|flood| flood.reached > 0);
        // The roles of two namespaces attack, and share the column before `none`.
        let column_of_namespaces = row.rsplit('|').nth(2).expect("a row has columns");
        let allowed_count = row.matches("yes").count() + column_of_namespaces.matches("yes").count();
        assert_eq!(reached.count(), allowed_count, "the attack must reach the handler: {row}");
    }

    for flood in &result.floods {
        assert!(flood.is_allowed || flood.reached == 0, "{flood:?}");
        // Extreme values find nothing in a request that is refused for another reason.
        let is_call_of_engines = flood.role == "namespace/default" && flood.is_allowed;
        assert!(!is_call_of_engines || flood.accepted > 0, "the attack needs a valid request: {flood:?}");
    }

    // Nearly every report has a new layout. A tenant may commit 64 at once, and then 8 per second.
    let mut floods = result.floods.iter();
    let reports =
        floods.find(|flood| flood.call.ends_with("/ReportEngine") && flood.role == "namespace/greedy");
    let reports = reports.expect("a tenant reports engines");
    assert!(reports.accepted as f64 <= 80.0 + 8.0 * reports.elapsed.as_secs_f64(), "{reports:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a long history, which `make test SUITE=faults` runs"]
async fn a_tenant_keeps_its_blocks_beside_a_greedy_one() {
    let _machine = MACHINE_LOCK.lock().await;
    let result = tenants::run(Duration::from_secs(2)).await.expect("the modest tenant is served");
    assert_eq!(result.kept_rate, 1.0, "{result:#?}");
}
