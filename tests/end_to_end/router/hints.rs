//! Tests of the hints that the router carries out, for a layout whose segments have several parts.

use std::time::{Duration, Instant};

use hearth_client::{Chain, Client};
use hearth_harness::blocks::{chain, put_all};
use hearth_harness::{ClusterOptions, NodeOptions, TIMEOUT, TestCluster};
use hearth_proto::router::{EngineLayout, PlacePromptRequest, ReportEngineRequest};
use hearth_proto::{AckLevel, Tier};
use hearth_router::stored::{HashedPrompt, StoredLayout};
use serde_json::{Value, json};

use super::post;
use super::stored::{engine_layout, report_of};
use crate::support::{hearth_ok, wait_until, wait_visible};

const MIB: usize = 1 << 20;
const SEGMENT_TOKENS: u32 = 64;
const PARTS: usize = 2;

/// Three nodes that each keep only their own blocks. The first one is the router, and the others have an engine.
struct Site {
    cluster: TestCluster,
    clients: Vec<Client>,
}

fn layout() -> EngineLayout {
    let mut layout = engine_layout(1);
    layout.series[0].parts = 3;
    layout.series[0].stored_parts = PARTS as u32;
    layout.token_bytes = (PARTS * MIB) as u64 / u64::from(SEGMENT_TOKENS);
    layout
}

/// Returns the tokens of a prompt. Prompts with different seeds share no block.
fn prompt(seed: u32, segments: u32) -> Vec<u32> {
    (0..segments * SEGMENT_TOKENS).map(|position| seed * 100_000 + position).collect()
}

/// Returns the keys of all stored parts of a prompt.
fn parts_of(tokens: &[u32]) -> Chain {
    let layout = StoredLayout::parse(&layout()).expect("the layout is valid");
    let segments = layout.keys(&HashedPrompt { tokens, ..HashedPrompt::default() }).ending_in(&(0..u32::MAX));
    Chain::from_keys(segments[0].parts_of(&segments[0].keys)).expect("the prompt is short")
}

impl Site {
    async fn start() -> Self {
        let node = NodeOptions {
            host_capacity: "128MiB".into(),
            nvme_capacity: "384MiB".into(),
            is_arena_prefaulted: true,
            extra: vec!["--separate-cache".into()],
            ..NodeOptions::default()
        };
        let options = ClusterOptions { nodes: 3, ..ClusterOptions::default() };
        let cluster = TestCluster::start_each(options, |_| node.clone()).await.expect("the nodes start");
        let mut clients = Vec::new();
        for index in 0..3 {
            clients.push(cluster.client(index).await.expect("the node answers"));
        }
        Self { cluster, clients }
    }

    /// Sends the reports of the engines, and then hints for a prompt through a node that forwards them.
    async fn try_hint(&self, tokens: &[u32], mut hints: Value) -> (u16, Value) {
        wait_until("the router has the reports", async || self.report().await).await;
        hints["chain"] = json!({ "model": "m", "token_ids": tokens });
        post(self.cluster.nodes[2].http_port, "/v1/hint", &hints).await
    }

    async fn hint(&self, tokens: &[u32], hints: Value) -> Value {
        let mut answer = (0, Value::Null);
        wait_until("the router accepts the hint", async || {
            answer = self.try_hint(tokens, hints.clone()).await;
            answer.0 == 200
        })
        .await;
        answer.1
    }

    /// Reports the engine "a" on the second node, and "b" on the third one, which ignores priorities.
    async fn report(&self) -> bool {
        for (index, name) in [(1, "a"), (2, "b")] {
            let node_id = self.cluster.node_id(index).await.expect("the node has an id");
            let report = ReportEngineRequest {
                node_id,
                ignores_priority: name == "b",
                ..report_of(name, Some(layout()))
            };
            if self.clients[index].engines().report(report, Some(TIMEOUT)).await.is_err() {
                return false;
            }
        }
        true
    }

    /// Stores a prompt on the second node.
    async fn store(&self, tokens: &[u32]) {
        put_all(&self.clients[1], &parts_of(tokens), MIB, AckLevel::Durable).await.expect("stored");
        wait_until("the prompt is listed", async || {
            !self.holds(tokens, 1, Tier::Nvme).await.contains(&false)
        })
        .await;
    }

    /// Writes other blocks to the second node, 8 MiB for each seed.
    async fn flood(&self, seeds: std::ops::Range<u64>) {
        for seed in seeds {
            put_all(&self.clients[1], &chain(seed, 8), MIB, AckLevel::Durable).await.expect("stored");
        }
    }

    /// Returns for each part of a prompt whether the router's node lists it in a tier of a node.
    async fn holds(&self, tokens: &[u32], node: usize, tier: Tier) -> Vec<bool> {
        let node_id = self.cluster.node_id(node).await.expect("the node has an id");
        let located = self.clients[0].locate(&parts_of(tokens), None).await;
        let blocks = located.replicas().iter();
        blocks
            .map(|replicas| replicas.iter().any(|replica| replica.node.0 == node_id && replica.tier == tier))
            .collect()
    }

    async fn count(&self, tokens: &[u32], node: usize, tier: Tier) -> usize {
        self.holds(tokens, node, tier).await.into_iter().filter(|is_held| *is_held).count()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retention_reaches_all_parts_of_its_prefix_although_they_are_stored_later() {
    let site = Site::start().await;
    let marked = prompt(1, 4);
    let control = prompt(2, 4);
    let a_year_ms = 366 * 86_400_000_u64;
    let prefix = json!({ "tokens": 3 * SEGMENT_TOKENS + 1, "priority": 80, "duration_ms": a_year_ms });
    assert_eq!(site.hint(&marked, json!({ "retain": [prefix] })).await["stored_tokens"], 0);
    let hinted_at = Instant::now();
    // The router doubles its pauses, so it looks for the blocks again before the age of the hint has doubled.
    let next_round = || tokio::time::sleep(hinted_at.elapsed() + Duration::from_millis(200));

    // The first rank of an engine may save its parts before the others do.
    let first_parts = parts_of(&marked).keys().iter().step_by(PARTS).copied().collect();
    let first_parts = Chain::from_keys(first_parts).expect("the prompt is short");
    put_all(&site.clients[1], &first_parts, MIB, AckLevel::Host).await.expect("stored");
    wait_visible(&site.clients[0], &first_parts).await;
    next_round().await;
    site.store(&marked).await;
    next_round().await;
    site.store(&control).await;

    let mut seed = 0;
    wait_until("the control is evicted", async || {
        seed += 1;
        site.flood(seed..seed + 1).await;
        site.count(&control, 1, Tier::Nvme).await == 0
    })
    .await;
    assert_eq!(site.holds(&marked, 1, Tier::Nvme).await, [true, true, true, true, true, true, false, false]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_demotion_evicts_the_rest_of_a_prompt_before_older_blocks() {
    let site = Site::start().await;
    let ended = prompt(1, 4);
    let control = prompt(2, 4);
    site.flood(0..30).await;
    site.store(&control).await;
    site.store(&ended).await;
    site.hint(&ended, json!({ "demote_from": SEGMENT_TOKENS + 1 })).await;

    site.flood(100..125).await;
    let expected = [true, true, true, true, false, false, false, false];
    wait_until("the end is evicted", async || site.holds(&ended, 1, Tier::Nvme).await == expected).await;
    assert_eq!(site.count(&control, 1, Tier::Nvme).await, 4 * PARTS);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prefetch_fills_the_memory_of_the_host_that_gets_the_next_turn() {
    let site = Site::start().await;
    let prompts = [prompt(1, 4), prompt(2, 4), prompt(3, 4), prompt(4, 40)];
    for tokens in &prompts {
        site.store(tokens).await;
    }
    site.flood(0..20).await;
    let [to_own, to_other, control, long] = &prompts;
    wait_until("the prompts are only on the disk", async || site.count(long, 1, Tier::Host).await == 0).await;

    for (tokens, instances, node, instance) in [(to_own, json!([]), 1, "a"), (to_other, json!(["b"]), 2, "b")]
    {
        let answer =
            site.hint(tokens, json!({ "prefetch": { "session": instance, "instances": instances } })).await;
        assert_eq!((&answer["instance"], &answer["prefetched_tokens"]), (&json!(instance), &json!(256)));
        wait_until("all parts are in memory", async || {
            site.count(tokens, node, Tier::Host).await == 4 * PARTS
        })
        .await;

        let chain = hearth_proto::router::Chain {
            model: "m".into(),
            token_ids: tokens.clone(),
            ..Default::default()
        };
        let next = PlacePromptRequest {
            chain: Some(chain),
            session: instance.into(),
            dry_run: true,
            ..Default::default()
        };
        let placed = site.clients[0].routing().place(next, Some(TIMEOUT)).await.expect("there are workers");
        assert_eq!(placed.instance, instance);
    }
    assert_eq!(site.count(control, 1, Tier::Host).await, 0);

    let answer = site.hint(long, json!({ "prefetch": {} })).await;
    assert_eq!(answer["prefetched_tokens"], 32 * SEGMENT_TOKENS, "half of the memory");
    let answer = site.hint(&prompt(5, 4), json!({ "prefetch": {} })).await;
    assert_eq!((&answer["stored_tokens"], &answer["prefetched_tokens"]), (&json!(0), &json!(0)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_prompt_outlasts_newer_idle_blocks_and_comes_into_memory_before_its_turn() {
    let site = Site::start().await;
    let waiting = prompt(1, 4);
    let control = prompt(2, 4);
    site.store(&waiting).await;
    site.store(&control).await;
    site.flood(0..30).await;

    let mut seed = 30;
    wait_until("the control is evicted", async || {
        site.hint(&waiting, json!({ "waiting": {} })).await;
        seed += 1;
        site.flood(seed..seed + 1).await;
        site.count(&control, 1, Tier::Nvme).await == 0
    })
    .await;
    assert_eq!(site.count(&waiting, 1, Tier::Nvme).await, 4 * PARTS);

    assert_eq!(site.count(&waiting, 1, Tier::Host).await, 0);
    site.hint(&waiting, json!({ "waiting": { "is_next": true } })).await;
    wait_until("all parts are in memory", async || site.count(&waiting, 1, Tier::Host).await == 4 * PARTS)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prefetched_prompt_is_still_evicted_from_its_end() {
    let site = Site::start().await;
    let tokens = prompt(1, 30);
    site.store(&tokens).await;
    site.flood(0..20).await;
    wait_until("the prompt is only on the disk", async || site.count(&tokens, 1, Tier::Host).await == 0)
        .await;
    site.hint(&tokens, json!({ "prefetch": { "instances": ["b"] } })).await;
    wait_until("all parts have arrived", async || site.count(&tokens, 2, Tier::Host).await == 30 * PARTS)
        .await;

    site.flood(100..145).await;
    wait_until("some parts are evicted", async || site.count(&tokens, 1, Tier::Nvme).await <= 15 * PARTS)
        .await;
    let held = site.holds(&tokens, 1, Tier::Nvme).await;
    assert!(held[..PARTS] == [true; PARTS] && held[29 * PARTS..] == [false; PARTS], "{held:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_hints_are_refused_and_ignored_priorities_are_a_finding() {
    let site = Site::start().await;
    let tokens = prompt(1, 1);
    site.hint(&tokens, json!({})).await;
    let prefix = |tokens: u32, priority: u32| json!({ "tokens": tokens, "priority": priority });
    for (hints, status, words) in [
        (json!({ "retain": [prefix(2, 80), prefix(1, 80)] }), 400, "shortest first"),
        (json!({ "retain": [prefix(1, 101)] }), 400, "100"),
        (json!({ "retain": [{ "tokens": 1 }] }), 400, "`priority`"),
        (json!({ "retain": vec![prefix(1, 80); 65] }), 400, "at most 64"),
        (json!({ "prefetch": { "instances": ["c"] } }), 404, "no worker"),
    ] {
        let (code, answer) = site.try_hint(&tokens, hints).await;
        assert!(code == status && answer.to_string().contains(words), "{code} {answer}");
    }
    assert_eq!(site.try_hint(&[], json!({})).await.0, 400);

    for instance in ["a", "b"] {
        let chain = json!({ "model": "m", "token_ids": tokens });
        let request = json!({ "chain": chain, "instances": [instance], "has_priority": true });
        assert_eq!(post(site.cluster.nodes[0].http_port, "/v1/place", &request).await.0, 200);
    }
    wait_until("the engine that ignores priorities is named", async || {
        site.report().await;
        let status = hearth_ok(&site.cluster.nodes[0].control_address(), &["status", "-o", "json"]).json();
        status["findings"].to_string().contains("\"b of model m (it ignores the priorities")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_system_prompt_over_the_retention_budget_is_a_finding() {
    let site = Site::start().await;
    let tokens = prompt(1, 1);
    site.hint(&tokens, json!({})).await;
    let chain = json!({ "model": "m", "token_ids": tokens });
    let request = json!({ "chain": chain, "tokens_over_retention_budget": 4_096 });
    assert_eq!(post(site.cluster.nodes[0].http_port, "/v1/place", &request).await.0, 200);
    wait_until("the excess is named", async || {
        let status = hearth_ok(&site.cluster.nodes[0].control_address(), &["status", "-o", "json"]).json();
        status["findings"].to_string().contains("exceeds the budget by 4096 tokens")
    })
    .await;
}
