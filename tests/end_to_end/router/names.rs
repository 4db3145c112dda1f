//! Tests of engines that serve a model under several names.

use hearth_client::Client;
use hearth_harness::TIMEOUT;
use hearth_proto::AckLevel;
use hearth_proto::router::{
    Chain, EngineLayout, EventBatches, PlacePromptRequest, PlacePromptResponse, ReportEngineRequest,
};
use serde_json::json;

use super::engine::{batch, stored};
use super::placement::queue_s;
use super::stored::{engine_layout, report_of, segments_of};
use super::{BLOCK, post, tokens};
use crate::support::{hearth_ok, start_nodes, wait_until};

const PROMPT_BLOCKS: u32 = 40;

/// An engine: its name, its served names, and how many blocks of the prompt it has in its GPU cache.
type NamedEngine = (&'static str, &'static [&'static str], u32);

const ENGINES: [NamedEngine; 3] =
    [("a", &["v1", "stable", "latest"], 10), ("b", &["v1"], 30), ("c", &["v2", "latest"], 20)];

fn chain(model: &str) -> Chain {
    Chain { model: model.into(), token_ids: tokens(0..PROMPT_BLOCKS), ..Chain::default() }
}

/// Sends the periodic report of an engine, and its KV events if the router asks for them.
async fn report(client: &Client, (name, served_names, gpu_blocks): NamedEngine) {
    let models: Vec<_> = served_names.iter().copied().map(String::from).collect();
    let layout = EngineLayout { models: models.clone(), ..engine_layout(1) };
    let report = ReportEngineRequest { models, event_block_tokens: BLOCK, ..report_of(name, Some(layout)) };
    let response = client.engines().report(report, Some(TIMEOUT)).await;
    if response.is_ok_and(|response| response.next_event_seq == Some(0)) {
        let hashes: Vec<u64> = (1..=u64::from(gpu_blocks)).collect();
        let payloads = vec![batch(&[stored(&hashes, None, &tokens(0..gpu_blocks), "GPU")]).into()];
        let event_batches = Some(EventBatches { payloads, ..EventBatches::default() });
        let events = ReportEngineRequest { process: name.into(), event_batches, ..Default::default() };
        client.engines().report(events, Some(TIMEOUT)).await.expect("the events are valid");
    }
}

/// Reports all engines until a lookup under a served name has the expected workers and GPU blocks.
async fn wait_for_workers(client: &Client, model: &str, expected: &[(&str, u32)]) {
    wait_until("the lookup has the engines of the name", async || {
        for engine in ENGINES {
            report(client, engine).await;
        }
        let Ok(found) = client.routing().lookup(chain(model), Some(TIMEOUT)).await else { return false };
        let workers: Vec<_> =
            found.workers.iter().map(|worker| (worker.instance.as_str(), worker.gpu_blocks)).collect();
        workers == expected
    })
    .await;
}

async fn place(client: &Client, model: &str, dry_run: bool) -> PlacePromptResponse {
    let request =
        PlacePromptRequest { chain: Some(chain(model)), dry_run, explain: true, ..Default::default() };
    client.routing().place(request, Some(TIMEOUT)).await.expect("there are workers")
}

#[tokio::test(flavor = "multi_thread")]
async fn every_served_name_has_its_own_engines_with_their_caches() {
    let cluster = start_nodes(1).await;
    let client = cluster.client(0).await.expect("the node answers");
    for (model, expected) in [
        ("v1", &[("a", 10), ("b", 30)][..]),
        ("v2", &[("c", 20)][..]),
        ("stable", &[("a", 10)][..]),
        ("latest", &[("a", 10), ("c", 20)][..]),
    ] {
        wait_for_workers(&client, model, expected).await;
        let (best, _) = expected.last().expect("each name has an engine");
        assert_eq!(place(&client, model, true).await.instance, *best, "{model}");

        let query = json!({ "model_name": model, "token_ids": tokens(0..PROMPT_BLOCKS) });
        let (_, response) = post(cluster.nodes[0].http_port, "/query", &query).await;
        let scores =
            expected.iter().map(|(name, blocks)| ((*name).to_owned(), json!({ "0": blocks * BLOCK })));
        assert_eq!(response["scores"], serde_json::Value::Object(scores.collect()), "{model}");
    }

    // A request under a further name is load under the first name too.
    place(&client, "stable", false).await;
    assert!(queue_s(&place(&client, "v1", true).await, "a") > 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn hints_explanations_and_purges_accept_a_further_served_name() {
    let cluster = start_nodes(1).await;
    let (port, address) = (cluster.nodes[0].http_port, cluster.nodes[0].control_address());
    let client = cluster.client(0).await.expect("the node answers");
    let segments = segments_of(&engine_layout(1), &tokens(0..PROMPT_BLOCKS));
    cluster.put_on(0, &segments, 4_096, AckLevel::Host).await.expect("the node has free space");
    wait_for_workers(&client, "stable", &[("a", 10)]).await;

    let request = json!({ "chain": chain("stable"), "prefetch": {} });
    wait_until("the hint finds the stored prompt", async || {
        let (_, hinted) = post(port, "/v1/hint", &request).await;
        hinted["stored_tokens"] == PROMPT_BLOCKS * BLOCK && hinted["instance"] == "a"
    })
    .await;
    let (code, explained) = post(port, "/v1/explain", &json!({ "chain": chain("stable") })).await;
    assert_eq!((code, &explained["lookup"]["workers"][0]["gpu_blocks"]), (200, &json!(10)), "{explained}");

    let purged = hearth_ok(&address, &["purge", "--model=stable", "--wait-for-zeros", "-o", "json"]).json();
    assert_eq!(purged["purges"][0]["blocks"], segments.keys().len(), "{purged}");
}
