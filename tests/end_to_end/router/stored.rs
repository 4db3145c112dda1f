//! Tests of the router's answers about blocks that engines have stored in Hearth. The suites of the engines compare the
//! keys with those of real engines.

use std::time::Instant;

use hearth_client::{Chain, Client, RouteError};
use hearth_harness::{TIMEOUT, TestCluster};
use hearth_proto::router::{
    self, EngineLayout, HashFunction, KeySeries, LookupPrefixResponse, MissReason, PlacePromptRequest,
    PrefixHashing, PromptTokens, ReportEngineRequest, ReportMeasurementsRequest,
};
use hearth_proto::{AckLevel, LayoutId, hex};
use hearth_router::stored::{HashedPrompt, StoredLayout};
use serde_json::json;

use super::engine::Engine;
use super::{BLOCK, post, register, tokens};
use crate::support::{hearth, hearth_ok, start_nodes, wait_until};

/// Blocks in a segment.
const SEGMENT: u32 = 4;
const SEGMENT_BYTES: usize = 4_096;

/// Returns a layout of the model "m". Layouts with different numbers have different weights.
pub(crate) fn engine_layout(number: u8) -> EngineLayout {
    engine_layout_in(number, 1)
}

/// Returns such a layout in a purge epoch.
pub(crate) fn engine_layout_in(number: u8, epoch: u32) -> EngineLayout {
    let layout_id = LayoutId([number; 32]).in_epoch(epoch).0.to_vec().into();
    let function = HashFunction::VllmSha256Cbor.into();
    EngineLayout {
        models: vec!["m".into()],
        model_tag: vec![number; 4].into(),
        epoch,
        block_tokens: BLOCK,
        token_bytes: 128 << 10,
        hashing: Some(PrefixHashing {
            function,
            tokens: BLOCK,
            lookahead_tokens: 0,
            root: vec![0; 32].into(),
        }),
        series: vec![KeySeries {
            layout_id,
            tokens: SEGMENT * BLOCK,
            parts: 1,
            stored_parts: 1,
            ..Default::default()
        }],
        ..EngineLayout::default()
    }
}

/// Returns the keys of a prompt's segments.
pub(crate) fn segments_of(layout: &EngineLayout, tokens: &[u32]) -> Chain {
    let layout = StoredLayout::parse(layout).expect("the layout is valid");
    let keys = layout.keys(&HashedPrompt { tokens, ..HashedPrompt::default() }).segments();
    Chain::from_keys(keys).expect("the prompt is short")
}

/// Returns the report of an engine whose process, id and instance have this name.
pub(crate) fn report_of(name: &str, layout: Option<EngineLayout>) -> ReportEngineRequest {
    ReportEngineRequest {
        process: name.into(),
        models: vec!["m".into()],
        engine_id: name.into(),
        instance: name.into(),
        layout,
        ..ReportEngineRequest::default()
    }
}

fn chain(blocks: u32) -> router::Chain {
    router::Chain { model: "m".into(), token_ids: tokens(0..blocks), ..router::Chain::default() }
}

/// Stores some segments of the usual prompt on a node.
async fn store(cluster: &TestCluster, node: usize, layout: u8, segments: std::ops::Range<usize>) {
    let all = segments_of(&engine_layout(layout), &tokens(0..segments.end as u32 * SEGMENT));
    let keys = Chain::from_keys(all.keys()[segments].to_vec()).expect("the prompt is short");
    cluster.put_on(node, &keys, SEGMENT_BYTES, AckLevel::Host).await.expect("stored");
}

/// Repeats the reports of engines, as these do, until the lookup of `blocks` blocks satisfies `is_expected`.
async fn wait_for_lookup(
    engines: &[(&Client, ReportEngineRequest)],
    blocks: u32,
    is_expected: impl Fn(&LookupPrefixResponse) -> bool,
) -> LookupPrefixResponse {
    let mut found = None;
    wait_until("the router has the expected answer", async || {
        for (client, report) in engines {
            let _may_fail = client.engines().report(report.clone(), Some(TIMEOUT)).await;
        }
        found = engines[0].0.routing().lookup(chain(blocks), Some(TIMEOUT)).await.ok();
        found.as_ref().is_some_and(&is_expected)
    })
    .await;
    found.expect("the wait has ended")
}

fn stored_blocks(found: &LookupPrefixResponse) -> Vec<u32> {
    found.workers.iter().map(|worker| worker.stored_blocks).collect()
}

async fn place(client: &Client, blocks: u32) -> router::PlacePromptResponse {
    let request = PlacePromptRequest { chain: Some(chain(blocks)), dry_run: true, ..Default::default() };
    client.routing().place(request, Some(TIMEOUT)).await.expect("there are workers")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_is_placed_on_the_host_that_stores_it_without_any_events() {
    let mut cluster = start_nodes(3).await;
    let clients =
        [cluster.client(0).await.expect("it answers"), cluster.client(1).await.expect("it answers")];
    // The system prompt is on the first host, and the rest of the session on the second.
    store(&cluster, 0, 1, 0..2).await;
    store(&cluster, 1, 1, 2..40).await;
    // The second engine was restarted, and knows its layout only after its first request.
    let engines =
        [(&clients[0], report_of("a", Some(engine_layout(1)))), (&clients[1], report_of("b", None))];
    let is_complete = |found: &LookupPrefixResponse| {
        stored_blocks(found) == [160, 160] && found.workers.iter().all(|worker| worker.node_id != 0)
    };
    let found = wait_for_lookup(&engines, 170, is_complete).await;
    assert_eq!(found.miss.map(|miss| (miss.block, miss.reason())), Some((160, MissReason::NeverStored)));
    let placed = place(&clients[0], 170).await;
    assert_eq!((placed.instance.as_str(), placed.plan.expect("a plan").cached_tokens), ("b", 160 * BLOCK));

    let query = json!({ "model_name": "m", "token_ids": tokens(0..170) });
    let (_, answer) = post(cluster.nodes[2].http_port, "/query", &query).await;
    assert_eq!(
        answer["instances"]["a"],
        json!({ "longest_matched": 2_560, "gpu": 0, "dp": {}, "cpu": 128, "disk": 2_560 })
    );
    assert_eq!(answer["instances"]["b"]["cpu"], 2_432, "an outside router chooses the same host");

    // The layouts outlive all processes.
    for node in &mut cluster.nodes {
        node.kill().expect("the node runs");
    }
    cluster.launch_all().await.expect("the nodes return");
    let client = cluster.client(2).await.expect("it answers");
    wait_until("the model is known", async || client.routing().lookup(chain(8), None).await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prompt_in_the_store_is_no_miss_of_a_restarted_or_stopped_engine() {
    let cluster = start_nodes(1).await;
    let client = cluster.client(0).await.expect("it answers");
    let mut events = Engine::start().await;
    register(cluster.nodes[0].http_port, &events, "registered").await;
    events.stored(&[1, 2], None, &tokens(0..2), "GPU").await;
    register(cluster.nodes[0].http_port, &events, "registered").await;
    store(&cluster, 0, 1, 0..2).await;
    let report =
        ReportEngineRequest { instance: "registered".into(), ..report_of("id", Some(engine_layout(1))) };
    let engines = [(&client, report.clone())];
    let found =
        wait_for_lookup(&engines, 10, |found| stored_blocks(found) == [8] && found.workers[0].node_id != 0)
            .await;
    assert_eq!(found.miss, None, "two blocks are no segment");

    // A gateway finds the name by the engine's id, and cannot change it.
    let measurements = ReportMeasurementsRequest {
        model: "m".into(),
        instance: "gateway's name".into(),
        engine_id: "id".into(),
        ..Default::default()
    };
    let answer = client.routing().report(measurements, Some(TIMEOUT)).await.expect("the engine is known");
    assert_eq!(answer.instance, "registered");

    client
        .engines()
        .report(ReportEngineRequest { is_stopping: true, ..report }, Some(TIMEOUT))
        .await
        .expect("valid");
    let prompt = tokens(0..10).iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let explain = |model| {
        hearth(&cluster.nodes[0].control_address(), &["explain", "--model", model, "--tokens", &prompt])
    };
    explain("m").assert_printed(0, "Hearth has the first 128 tokens");
    explain("n").assert_refused(r#"served names: ["m"]"#);
}

#[tokio::test(flavor = "multi_thread")]
async fn two_layouts_of_one_name_have_separate_answers_and_are_erased_together() {
    let cluster = start_nodes(1).await;
    let address = cluster.nodes[0].control_address();
    let client = cluster.client(0).await.expect("it answers");
    store(&cluster, 0, 1, 0..3).await;
    store(&cluster, 0, 2, 0..1).await;
    let mut engines = [
        (&client, report_of("new", Some(engine_layout(2)))),
        (&client, report_of("old", Some(engine_layout(1)))),
    ];
    let found = wait_for_lookup(&engines, 13, |found| stored_blocks(found) == [4, 12]).await;
    assert_eq!(found.layouts.len(), 2);
    assert_eq!(place(&client, 13).await.instance, "old");

    engines[1].1.is_stopping = true;
    wait_for_lookup(&engines, 13, |found| stored_blocks(found) == [4]).await;
    let explained = client.routing().explain(chain(13), Some(TIMEOUT)).await.expect("the model is known");
    let miss = explained.lookup.and_then(|found| found.miss).expect("a block is missing");
    assert!(
        miss.reason() == MissReason::LayoutDiffers
            && miss.detail.contains(&hex::encode(&engine_layout(1).series[0].layout_id)),
        "{miss:?}"
    );

    hearth(&address, &["put", "/etc/passwd", "--model=m"]).assert_refused("engines serve");
    hearth(&address, &["purge", "--model=n"]).assert_refused(r#"the served names are ["m"]"#);
    let purged = hearth_ok(&address, &["purge", "--model=m", "--wait-for-zeros", "-o", "json"]).json();
    assert_eq!(purged["purges"][0]["blocks"], 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn status_has_the_tokens_of_all_engines_and_reports_hashes_that_cannot_be_repeated() {
    let cluster = start_nodes(3).await;
    let address = cluster.nodes[0].control_address();
    let pickle = EngineLayout { hashing: None, hashing_problem: "it uses pickle".into(), ..engine_layout(1) };
    let tokens = Some(PromptTokens {
        engine: 100,
        hearth: 200,
        computed: 100,
        saved_ms: 500,
        not_stored: 90,
        unusable: 1,
        cheaper_to_compute: 2,
        late_or_failed: 3,
        not_allowed: 4,
    });
    let mut clients = Vec::new();
    for node in 0..3 {
        clients.push(cluster.client(node).await.expect("it answers"));
    }
    wait_until("the router has all reports", async || {
        for (number, client) in clients.iter().enumerate() {
            let report =
                ReportEngineRequest { tokens, ..report_of(&number.to_string(), Some(pickle.clone())) };
            let _may_fail = client.engines().report(report, Some(TIMEOUT)).await;
        }
        clients[0]
            .engines()
            .served_models()
            .await
            .is_ok_and(|models| models.iter().any(|model| model.engines == 3))
    })
    .await;

    let status = hearth_ok(&address, &["status", "-o", "json"]).json();
    let expected = json!([{
        "name": "m", "namespace": "default", "engines": 3, "alone_engines": 0, "off_engines": 0, "hit_rate": 0.75,
        "engine_tokens": 300, "hearth_tokens": 600, "computed_tokens": 300, "estimated_saved_ms": 1_500,
        "computed_tokens_by_cause": {
            "not_stored": 270, "unusable": 3, "cheaper_to_compute": 6, "late_or_failed": 9, "not_allowed": 12,
        },
    }]);
    assert_eq!(status["models"], expected);
    let printed = hearth_ok(&address, &["status"]);
    let text = printed.unwrapped();
    let (models, _) = text.split_once("capacity").expect("the cache follows the models");
    assert!(models.contains("600 (50.0%)") && text.contains("model m: it uses pickle"), "{text}");
    assert!(printed.out.lines().all(|line| line.chars().count() <= 100), "{}", printed.out);
    let request = PlacePromptRequest { chain: Some(chain(8)), ..Default::default() };
    let refused = clients[0].routing().place(request, Some(TIMEOUT)).await;
    assert!(
        matches!(refused, Err(RouteError::Unknown { .. })),
        "without events, the router knows nothing: {refused:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn placement_uses_the_last_state_of_a_directory_without_a_majority() {
    let mut cluster = start_nodes(3).await;
    let mut router = 0;
    wait_until("a node is the router", async || {
        router = (router + 1) % 3;
        cluster.status(router).await.is_ok_and(|status| status.is_router)
    })
    .await;
    let client = cluster.client(router).await.expect("it answers");
    store(&cluster, router, 1, 0..2).await;
    let engines = [(&client, report_of("a", Some(engine_layout(1))))];
    wait_for_lookup(&engines, 9, |found| stored_blocks(found) == [8]).await;
    for other in [1, 2] {
        cluster.nodes[(router + other) % 3].kill().expect("the node runs");
    }

    let started = Instant::now();
    assert!(client.engines().report(report_of("b", Some(engine_layout(2))), None).await.is_err());
    assert_eq!(place(&client, 9).await.plan.expect("a plan").cached_tokens, 8 * BLOCK);
    assert!(started.elapsed() < TIMEOUT);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_engine_with_unknown_hashes_stays_a_candidate_and_a_salt_excludes_engines_without_events() {
    let cluster = start_nodes(1).await;
    let client = cluster.client(0).await.expect("it answers");
    store(&cluster, 0, 1, 0..2).await;
    let not_upgraded = EngineLayout { hashing: None, ..engine_layout(2) };
    let engines =
        [(&client, report_of("a", Some(engine_layout(1)))), (&client, report_of("b", Some(not_upgraded)))];
    wait_for_lookup(&engines, 8, |found| stored_blocks(found) == [8, 0]).await;

    let salted = router::Chain { additional_salt: "w8".into(), ..chain(8) };
    assert!(matches!(client.routing().lookup(salted, Some(TIMEOUT)).await, Err(RouteError::Unknown { .. })));
}

/// Prints what the store adds to a lookup of 128,000 tokens. The control is the same lookup for an engine whose hashes the
/// router cannot compute. Run it with `cargo test --test end_to_end -- --ignored --nocapture time_that_the_store`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures times"]
async fn time_that_the_store_adds_to_a_lookup() {
    const BLOCKS: u32 = 128_000 / BLOCK;
    const ROUNDS: usize = 201;
    let cluster = start_nodes(1).await;
    let client = cluster.client(0).await.expect("it answers");
    let mut layout = engine_layout(1);
    layout.series[0].tokens = 256;
    let prompt = tokens(0..BLOCKS);
    let segments = segments_of(&layout, &prompt);
    cluster.put_on(0, &segments, SEGMENT_BYTES, AckLevel::Host).await.expect("stored");

    let models = vec!["control".to_owned()];
    let control = EngineLayout { models: models.clone(), hashing: None, ..layout.clone() };
    let reports = [
        (&client, report_of("a", Some(layout.clone()))),
        (&client, ReportEngineRequest { models, ..report_of("b", Some(control)) }),
    ];
    let mut times_ms = [Vec::new(), Vec::new(), Vec::new()];
    for _ in 0..ROUNDS {
        wait_for_lookup(&reports, BLOCKS, |found| stored_blocks(found) == [BLOCKS]).await;
        for (model, times_ms) in ["m", "control"].into_iter().zip(&mut times_ms) {
            let chain = router::Chain { model: model.into(), ..chain(BLOCKS) };
            let started = Instant::now();
            client.routing().lookup(chain, Some(TIMEOUT)).await.expect("the model is known");
            times_ms.push(started.elapsed().as_secs_f64() * 1e3);
        }
        let started = Instant::now();
        std::hint::black_box(segments_of(&layout, &prompt));
        times_ms[2].push(started.elapsed().as_secs_f64() * 1e3);
    }
    let [with_store, control, hashing] = times_ms.map(|mut times_ms| {
        times_ms.sort_by(f64::total_cmp);
        times_ms[ROUNDS / 2]
    });
    println!("medians: lookup {with_store:.2} ms, control {control:.2} ms, hashing {hashing:.2} ms");
    println!("added beyond hashing: {:.2} ms", with_store - control - hashing);
}
