//! `hearth purge --model` takes back what engines have stored (INV-REVOKE). The suites of the engines test their part.

use std::time::Instant;

use hearth_client::{Chain, Client};
use hearth_fabric::{Connection, ConnectionOptions, TierBits, Transport};
use hearth_harness::blocks::{chain, get_all, put_all};
use hearth_harness::{FakeClock, NodeOptions, TIMEOUT, TestCluster};
use hearth_proto::AckLevel;
use hearth_proto::router::{EngineLayout, GetEpochsRequest, ReportEngineRequest};
use serde_json::{Value, json};

use super::stored::{engine_layout, engine_layout_in, report_of, segments_of};
use super::tokens;
use crate::support::{
    hearth, hearth_ok, is_visible, start_nodes, start_nodes_with, wait_until, wait_visible,
};

const SEGMENT_BYTES: usize = 4_096;

/// Returns the key of one segment.
fn prompt_in(layout: &EngineLayout) -> Chain {
    segments_of(layout, &tokens(0..4))
}

async fn save(client: &Client, layout: &EngineLayout) {
    put_all(client, &prompt_in(layout), SEGMENT_BYTES, AckLevel::Durable).await.expect("stored");
}

async fn is_served(client: &Client, layout: &EngineLayout) -> bool {
    !get_all(client, &prompt_in(layout), SEGMENT_BYTES, TIMEOUT).await.expect("INV-BYTES").hits.is_empty()
}

async fn report(client: &Client, report: ReportEngineRequest) {
    client.engines().report(report, Some(TIMEOUT)).await.expect("the report is valid");
}

fn engines_to_empty(status: &Value) -> Vec<&Value> {
    let engines = status["engines_to_empty"].as_array().expect("the router answers");
    engines.iter().map(|engine| &engine["name"]).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_covers_forgotten_and_unregistered_weights_and_spares_other_models() {
    let cluster = start_nodes(1).await;
    let client = cluster.client(0).await.expect("it answers");
    let other = EngineLayout { models: vec!["other".into()], ..engine_layout(200) };
    report(&client, report_of("other", Some(other.clone()))).await;
    save(&client, &other).await;
    // Version 0 is never registered. The long traits make the table of layouts forget the first of the others.
    for version in 1..50 {
        let traits = json!({ "padding": "x".repeat(90 << 10) }).to_string();
        let request = ReportEngineRequest { traits, ..report_of("trained", Some(engine_layout(version))) };
        // Together they exceed the namespace's budget. An engine repeats a refused report too.
        wait_until("the layout is registered", async || {
            client.engines().report(request.clone(), Some(TIMEOUT)).await.is_ok()
        })
        .await;
    }
    assert!(client.engines().layouts("m").await.expect("it answers").len() < 49);
    for version in 0..50 {
        save(&client, &engine_layout(version)).await;
        assert!(is_served(&client, &engine_layout(version)).await);
    }

    let purged = hearth_ok(
        &cluster.nodes[0].control_address(),
        &["purge", "--model=m", "--wait-for-zeros", "-o", "json"],
    )
    .json();

    assert_eq!(engines_to_empty(&purged), ["trained"]);
    for version in 0..50 {
        assert!(!is_served(&client, &engine_layout(version)).await, "version {version}");
    }
    assert!(is_served(&client, &other).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_engine_is_listed_until_it_is_emptied_and_only_its_new_blocks_are_stored() {
    let mut cluster = start_nodes(1).await;
    let address = cluster.nodes[0].control_address();
    let client = cluster.client(0).await.expect("it answers");
    for name in ["cut-off", "emptied"] {
        report(&client, report_of(name, Some(engine_layout(1)))).await;
    }
    save(&client, &engine_layout(1)).await;

    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| hearth(&address, &["purge", "--model=m"]).assert_printed(0, "ENGINE TO EMPTY"));
        }
    });

    let epochs = client.engines().epochs(GetEpochsRequest::default(), Some(TIMEOUT)).await;
    let epoch = epochs.expect("it answers").expect("the caller has no epochs").latest;
    let new_layout = engine_layout_in(1, epoch);
    report(
        &client,
        ReportEngineRequest { cache_epoch: epoch, ..report_of("emptied", Some(new_layout.clone())) },
    )
    .await;
    report(&client, report_of("cut-off", Some(engine_layout(1)))).await;
    assert_eq!(engines_to_empty(&hearth(&address, &["purge", "--status", "-o", "json"]).json()), ["cut-off"]);
    wait_until("doctor names the cause", async || {
        hearth(&address, &["doctor"]).all_text().contains("older than a purge")
    })
    .await;

    save(&client, &new_layout).await;
    cluster.nodes[0].kill().expect("the node runs");
    cluster.nodes[0].launch().expect("the node starts");
    wait_until("the new block is served", async || is_served(&client, &new_layout).await).await;
    let old_prompt = prompt_in(&engine_layout(1));
    assert!(put_all(&client, &old_prompt, SEGMENT_BYTES, AckLevel::Host).await.is_err());
    assert!(!is_served(&client, &engine_layout(1)).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_missed_a_purge_is_named_and_serves_nothing_of_it_after_its_return() {
    let mut cluster = start_nodes(3).await;
    let address = cluster.nodes[0].control_address();
    let client = cluster.client(0).await.expect("it answers");
    let other = EngineLayout { models: vec!["other".into()], ..engine_layout(2) };
    for layout in [engine_layout(1), other.clone()] {
        cluster.put_on(2, &prompt_in(&layout), SEGMENT_BYTES, AckLevel::Durable).await.expect("stored");
        report(&client, report_of("engine", Some(layout))).await;
    }

    cluster.nodes[2].kill().expect("the node runs");
    hearth(&address, &["purge", "--model=m"]).assert_printed(0, "when it returns");

    cluster.nodes[2].launch().expect("the node starts");
    wait_until("the node serves again", async || is_served(&client, &other).await).await;
    assert!(!is_served(&client, &engine_layout(1)).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_age_of_a_purge_does_not_depend_on_the_clock_of_a_node() {
    let Some(clock) = FakeClock::find() else {
        hearth_seeds::report_skip("wrong clocks, which need libfaketime");
        return;
    };
    let cluster = start_nodes_with(1, NodeOptions { clock: Some(clock), ..NodeOptions::default() }).await;
    let client = cluster.client(0).await.expect("it answers");
    report(&client, report_of("engine", Some(engine_layout(1)))).await;
    hearth_ok(&cluster.nodes[0].control_address(), &["purge", "--model=m"]);

    cluster.nodes[0].set_clock(3_600_000).expect("the clock can be changed");

    let epochs = client.engines().epochs(GetEpochsRequest::default(), Some(TIMEOUT)).await;
    let epochs = epochs.expect("it answers").expect("the caller has no epochs");
    let age_seconds = (epochs.now_ms / 1_000).abs_diff(epochs.latest.into());
    assert!(age_seconds < 1_800, "the purge seems {age_seconds} s old");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_node_serves_no_block_of_an_engine_before_it_has_caught_up() {
    let mut cluster = start_nodes(3).await;
    let (of_engine, other) = (prompt_in(&engine_layout(1)), chain(1, 1));
    for blocks in [&of_engine, &other] {
        cluster.put_on(2, blocks, SEGMENT_BYTES, AckLevel::Durable).await.expect("stored");
    }
    for node in &mut cluster.nodes {
        node.kill().expect("the node runs");
    }

    // Alone, the node cannot know whether there was a purge.
    cluster.nodes[2].launch().expect("the node starts");
    let has_block = async |cluster: &TestCluster, blocks: &Chain| {
        let deadline = Instant::now() + TIMEOUT;
        let address = format!("127.0.0.1:{}", cluster.nodes[2].data_port);
        let Ok(connection) = Connection::tcp(&address, ConnectionOptions::default(), deadline).await else {
            return false;
        };
        connection
            .contains(blocks.keys().to_vec(), deadline)
            .await
            .is_ok_and(|tiers| tiers[0] != TierBits::NONE)
    };
    wait_until("the node serves other blocks", async || has_block(&cluster, &other).await).await;
    assert!(!has_block(&cluster, &of_engine).await);
    let client = cluster.client(2).await.expect("the node answers");
    wait_visible(&client, &other).await;
    assert!(!is_visible(&client, &of_engine).await, "a lookup lists no block that a get refuses");

    cluster.nodes[0].launch().expect("the node starts");
    wait_until("the node serves the engine's block", async || has_block(&cluster, &of_engine).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_was_removed_for_its_absence_returns_without_the_purged_blocks() {
    let options = NodeOptions { extra: vec!["--remove-down-after-s=3".into()], ..NodeOptions::default() };
    let mut cluster = start_nodes_with(3, options).await;
    let purged = engine_layout(1);
    let kept = EngineLayout { models: vec!["other".into()], ..engine_layout(200) };
    for (name, layout) in [("purged", &purged), ("kept", &kept)] {
        let client =
            cluster.put_on(2, &prompt_in(layout), SEGMENT_BYTES, AckLevel::Durable).await.expect("stored");
        report(&client, report_of(name, Some(layout.clone()))).await;
    }
    cluster.nodes[2].kill().expect("the node runs");
    let address = cluster.nodes[0].control_address();
    wait_until("the node is removed", async || hearth_ok(&address, &["nodes"]).out.contains("removed")).await;
    hearth_ok(&address, &["purge", "--model=m"]);

    cluster.launch_all().await.expect("the host joins again");
    assert_eq!(cluster.node_id(2).await.expect("the node answers"), 4);
    let client = cluster.client(2).await.expect("the node answers");
    wait_until("the other model's blocks are served", async || is_served(&client, &kept).await).await;
    assert!(!is_served(&client, &purged).await);
}
