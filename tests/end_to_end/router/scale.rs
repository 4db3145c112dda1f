//! The CPU time of a real router for the engines of a large cluster.
//!
//! With the binaries of `make build` on the path, run
//! `CARGO_BIN_EXE_hearthd=$(which hearthd) cargo test --test end_to_end router::scale -- --ignored --nocapture`.

use std::time::{Duration, Instant};

use futures::StreamExt;
use hearth_client::Client;
use hearth_harness::{TIMEOUT, TestCluster, http_get};
use hearth_proto::AckLevel;
use hearth_proto::router::{Chain, EventPorts, PlacePromptRequest, ReportEngineRequest, Stage, WorkerLoad};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::engine::Engine;
use super::stored::{engine_layout, report_of, segments_of};
use super::{BLOCK, tokens};
use crate::support::start_nodes;

const ENGINES: usize = 8_000;
const PROMPT_BLOCKS: u32 = 128_000 / BLOCK;
const SYSTEM_PROMPT_BLOCKS: u32 = 512;
/// The new blocks of a turn: one event for its prefill, and one event for each block of its answer.
const PREFILL_BLOCKS: u32 = 64;
const ANSWER_BLOCKS: u32 = 16;
const PLACEMENTS: u32 = 100;
/// Ticks per second in `/proc/PID/stat`.
const TICKS_PER_S: f64 = 100.0;

/// All engines announce the port of one publisher, so the router has a connection to each, and receives each event from all.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures times"]
async fn cpu_time_of_the_router_for_8000_engines() {
    let limit = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: limit, maximum: limit }).expect("the limit may be raised");
    let cluster = start_nodes(1).await;
    let client = cluster.client(0).await.expect("it answers");
    let mut publisher = Engine::start().await;
    let mut layout = engine_layout(1);
    layout.series[0].tokens = 256;
    let prompt = tokens(0..PROMPT_BLOCKS);
    cluster.put_on(0, &segments_of(&layout, &prompt), 4_096, AckLevel::Host).await.expect("stored");

    let port = publisher.endpoint.rsplit(':').next().and_then(|port| port.parse().ok()).expect("a port");
    let report = |number: usize| ReportEngineRequest {
        events: Some(EventPorts { port, replay_port: 0, block_tokens: BLOCK }),
        load: Some(WorkerLoad { running_sequences: number as u64 % 32, ..WorkerLoad::default() }),
        ..report_of(
            &format!("10.0.{}.{}:{}", number / 2_000, number / 8 % 250, 5_557 + number % 8),
            Some(layout.clone()),
        )
    };
    let reports: Vec<_> = (0..ENGINES).map(report).collect();
    while count_connected(&cluster).await < ENGINES {
        send_reports(&client, &reports).await;
    }
    let system_prompt: Vec<u64> = (0..SYSTEM_PROMPT_BLOCKS.into()).collect();
    publisher.stored(&system_prompt, None, &tokens(0..SYSTEM_PROMPT_BLOCKS), "GPU").await;
    wait_for_events(&cluster, ENGINES).await;

    send_reports(&client, &reports).await;
    let (idle_s, idle_wall_s) = measure(&cluster, tokio::time::sleep(Duration::from_secs(10))).await;
    println!("without calls: {:.2} cores", idle_s / idle_wall_s);
    let print = |name: &str, count: f64, (cpu_s, wall_s): (f64, f64)| {
        println!("{name}: {:.3} ms", 1e3 * (cpu_s - idle_s / idle_wall_s * wall_s) / count);
    };
    print("one report", ENGINES as f64, measure(&cluster, send_reports(&client, &reports)).await);
    print(
        "the events of one turn",
        ENGINES as f64,
        measure(&cluster, publish_turn(&cluster, &mut publisher)).await,
    );

    let request = PlacePromptRequest {
        chain: Some(Chain { model: "m".into(), token_ids: prompt, ..Chain::default() }),
        session: "session".into(),
        instances: reports.iter().map(|report| report.instance.clone()).collect(),
        instances_are_healthy: true,
        ..PlacePromptRequest::default()
    };
    for _ in 0..3 {
        send_reports(&client, &reports).await;
        print(
            "one placement with its two reports",
            PLACEMENTS.into(),
            measure(&cluster, place(&client, &request)).await,
        );
    }
}

async fn send_reports(client: &Client, reports: &[ReportEngineRequest]) {
    let send = async |report: &ReportEngineRequest| {
        client.engines().report(report.clone(), Some(TIMEOUT)).await.expect("the report is accepted");
    };
    futures::stream::iter(reports).for_each_concurrent(16, send).await;
}

/// Lets each engine store the blocks of one turn, and evict as many.
async fn publish_turn(cluster: &TestCluster, publisher: &mut Engine) {
    let prefill_end = SYSTEM_PROMPT_BLOCKS + PREFILL_BLOCKS;
    let answer = (prefill_end..prefill_end + ANSWER_BLOCKS).map(|block| block..block + 1);
    for blocks in std::iter::once(SYSTEM_PROMPT_BLOCKS..prefill_end).chain(answer) {
        let hashes: Vec<u64> = blocks.clone().map(u64::from).collect();
        publisher.stored(&hashes, Some(hashes[0] - 1), &tokens(blocks), "GPU").await;
    }
    let evicted: Vec<u64> =
        (SYSTEM_PROMPT_BLOCKS..prefill_end + ANSWER_BLOCKS).rev().map(u64::from).collect();
    publisher.removed(&evicted, "GPU").await;
    wait_for_events(cluster, (3 + ANSWER_BLOCKS as usize) * ENGINES).await;
}

async fn place(client: &Client, request: &PlacePromptRequest) {
    for _ in 0..PLACEMENTS {
        let placed = client.routing().place(request.clone(), Some(TIMEOUT)).await.expect("there are workers");
        let plan = placed.plan.expect("a plan");
        assert_eq!(
            (plan.resident_blocks, plan.compute_from_block),
            (SYSTEM_PROMPT_BLOCKS, PROMPT_BLOCKS - 1)
        );
        for stage in [Stage::PrefillDone, Stage::Complete] {
            client
                .routing()
                .complete(&placed.request_id, stage, Some(TIMEOUT))
                .await
                .expect("the router answers");
        }
    }
}

/// Returns the CPU time of the node during `work`, and the duration, in seconds.
async fn measure(cluster: &TestCluster, work: impl Future<Output = ()>) -> (f64, f64) {
    let read_cpu_s = || {
        let id = cluster.nodes[0].process_id().expect("the node runs");
        let status = std::fs::read_to_string(format!("/proc/{id}/stat")).expect("the process exists");
        // The times in user mode and in the kernel are the fields 14 and 15.
        let ticks = status.split(' ').skip(13).take(2).map(|field| field.parse::<f64>().expect("a number"));
        ticks.sum::<f64>() / TICKS_PER_S
    };
    let earlier_s = read_cpu_s();
    let began = Instant::now();
    work.await;
    (read_cpu_s() - earlier_s, began.elapsed().as_secs_f64())
}

async fn count_connected(cluster: &TestCluster) -> usize {
    read_metric(cluster, r#"hearth_router_publishers{state="connected"}"#).await
}

async fn wait_for_events(cluster: &TestCluster, count: usize) {
    let began = Instant::now();
    while read_metric(cluster, "hearth_router_events_total").await < count {
        assert!(began.elapsed() < TIMEOUT, "events were lost");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

async fn read_metric(cluster: &TestCluster, name: &str) -> usize {
    let (_, metrics) =
        http_get(cluster.nodes[0].http_port, "/metrics", TIMEOUT).await.expect("the node answers");
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    value.unwrap_or(0)
}
