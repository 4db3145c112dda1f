//! Tests of the router in the namespaces of two tenants with the same model, engine names and prompts (INV-TENANT).
//!
//! The calls reach the router through another node, whose own certificate may do everything.

use std::path::PathBuf;

use hearth_client::{Chain, RouteError};
use hearth_proto::router::{
    self, EventBatches, HintPromptRequest, LookupPrefixResponse, MissReason, PlacePromptRequest,
    PrefetchHint, ReportEngineRequest, ReportMeasurementsRequest, RetainedPrefix, Stage,
};
use hearth_proto::{NodeId, Tier};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;
use crate::router::engine::{Engine, batch, stored};
use crate::router::stored::{engine_layout, report_of, segments_of};
use crate::support::{CommandOutput, hearth};

const BLOCK_TOKENS: u32 = 16;
const PROMPT_BLOCKS: u32 = 16;
const ROUTER_NODE: NodeId = NodeId(1);
const SEGMENT_BYTES: usize = 1 << 20;

/// Two nodes with the namespaces `alice` and `bob`. The first node is the router.
struct Site {
    router: NodeProcess,
    other: NodeProcess,
    authority: CertificateAuthority,
    folder: TempDir,
}

impl Site {
    async fn start() -> Self {
        let authority = CertificateAuthority::new().expect("keys");
        let folder = tempfile::tempdir().expect("a folder");
        let of_node = issue(&authority, &folder, "node");
        let router = start_alone(&folder.path().join("a"), &of_node).await;
        let extra = vec![format!("--tls-dir={}", of_node.display()), "--separate-cache".into()];
        let options = NodeOptions {
            host_capacity: "128MiB".into(),
            nvme_capacity: "256MiB".into(),
            extra,
            ..NodeOptions::default()
        };
        let other = NodeProcess::start(folder.path().join("b"), Some(router.control_address()), options);
        let site = Self { router, other: other.expect("it starts"), authority, folder };

        wait_nodes(&site.client("operator"), 2).await;
        for name in ["alice", "bob"] {
            site.hearth("operator", &["namespace", "put", name]).assert_printed(0, "created");
            for node in [&site.router, &site.other] {
                let folder = site.certificate(&format!("namespace/{name}"));
                wait_nodes(&Client::new(config(node, Some(&folder))).expect("an address"), 2).await;
            }
        }
        site
    }

    fn certificate(&self, role: &str) -> PathBuf {
        issue(&self.authority, &self.folder, role)
    }

    fn client(&self, role: &str) -> Client {
        Client::new(config(&self.other, Some(&self.certificate(role)))).expect("an address")
    }

    fn hearth(&self, role: &str, arguments: &[&str]) -> CommandOutput {
        let tls = format!("--tls-dir={}", self.certificate(role).display());
        hearth(&self.other.control_address(), &[&[tls.as_str()], arguments].concat())
    }

    /// Sends an HTTP request that names a namespace unless `namespace` is empty. Returns the whole response.
    async fn http(&self, role: &str, namespace: &str, path: &str, body: Option<Value>) -> String {
        let method = if body.is_some() { "POST" } else { "GET" };
        let body = body.map(|body| body.to_string()).unwrap_or_default();
        let header =
            if namespace.is_empty() { String::new() } else { format!("hearth-namespace: {namespace}\r\n") };
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: hearth\r\nConnection: close\r\n{header}Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut stream = connect(&raw_client(&self.certificate(role)), self.other.http_port).await;
        stream.write_all(request.as_bytes()).await.expect("the request is sent");
        let mut response = String::new();
        stream.read_to_string(&mut response).await.expect("the node responds");
        response
    }
}

/// Returns the folder with the certificate of a role, which lasts as long as `parent`.
fn issue(authority: &CertificateAuthority, parent: &TempDir, role: &str) -> PathBuf {
    let folder = parent.path().join(role.replace('/', "-"));
    if !folder.exists() {
        let issued =
            authority.issue_role("hearth", &format!("hearth://{role}")).expect("a certificate is issued");
        std::fs::rename(issued.keep(), &folder).expect("the folder is writable");
    }
    folder
}

fn prompt(seed: u32) -> Vec<u32> {
    (0..PROMPT_BLOCKS * BLOCK_TOKENS).map(|position| seed * 1_000 + position).collect()
}

fn prompt_chain(seed: u32) -> router::Chain {
    router::Chain { model: "m".into(), token_ids: prompt(seed), ..Default::default() }
}

fn segments(seed: u32) -> Chain {
    segments_of(&engine_layout(1), &prompt(seed))
}

/// Reports the engine "e" until the router lists it with the first `gpu_blocks` of prompt 0 in its GPU cache.
async fn start_engine(client: &Client, gpu_blocks: u32) {
    let report =
        ReportEngineRequest { event_block_tokens: BLOCK_TOKENS, ..report_of("e", Some(engine_layout(1))) };
    let hashes: Vec<u64> = (1..=u64::from(gpu_blocks)).collect();
    let event = stored(&hashes, None, &prompt(0)[..(gpu_blocks * BLOCK_TOKENS) as usize], "GPU");
    let batches = EventBatches { payloads: vec![batch(&[event]).into()], ..Default::default() };
    let events =
        ReportEngineRequest { process: "e".into(), event_batches: Some(batches), ..Default::default() };

    wait_until("the router has the engine's events", async || {
        for request in [&report, &events] {
            let _may_fail = client.engines().report(request.clone(), Some(TIMEOUT)).await;
        }
        let found = client.routing().lookup(prompt_chain(0), Some(TIMEOUT)).await;
        found.is_ok_and(|found| {
            !found.layouts.is_empty() && found.workers.iter().map(|worker| worker.gpu_blocks).eq([gpu_blocks])
        })
    })
    .await;
}

async fn look_up(client: &Client, seed: u32) -> LookupPrefixResponse {
    client.routing().lookup(prompt_chain(seed), Some(TIMEOUT)).await.expect("the model is known")
}

async fn stored_blocks(client: &Client, seed: u32) -> u32 {
    look_up(client, seed).await.cluster.expect("the layout is known").disk_blocks
}

async fn store(client: &Client, seed: u32) {
    put_all(client, &segments(seed), SEGMENT_BYTES, AckLevel::Durable).await.expect("stored");
    wait_until("the router finds the prompt", async || stored_blocks(client, seed).await == PROMPT_BLOCKS)
        .await;
}

async fn hint(client: &Client, seed: u32, hints: HintPromptRequest) -> router::HintPromptResponse {
    let request = HintPromptRequest { chain: Some(prompt_chain(seed)), ..hints };
    client.routing().hint(request, Some(TIMEOUT)).await.expect("the hint is valid")
}

#[tokio::test(flavor = "multi_thread")]
async fn each_tenant_sees_and_changes_only_its_own_engines_and_requests() {
    let site = Site::start().await;
    let alice = site.client("namespace/alice");
    let bob = site.client("namespace/bob");
    start_engine(&alice, 12).await;
    store(&alice, 0).await;

    for role in ["namespace/bob", "router/bob", "namespace/default", "router", "operator"] {
        let refused =
            site.client(role).routing().lookup(prompt_chain(0), Some(TIMEOUT)).await.expect_err(role);
        assert!(refused.to_string().contains("served names: []"), "{role}: {refused}");
        for path in ["/workers", "/dump"] {
            let response = site.http(role, "", path, None).await;
            assert!(
                response.starts_with("HTTP/1.1 200") && !response.contains("\"e\""),
                "{role}: {response}"
            );
        }
    }
    for role in ["namespace/bob", "router/bob", "namespace/default"] {
        assert_eq!(site.client(role).engines().served_models().await.expect(role), []);
    }
    let report = ReportMeasurementsRequest { model: "m".into(), instance: "e".into(), ..Default::default() };
    assert!(matches!(
        bob.routing().report(report.clone(), Some(TIMEOUT)).await,
        Err(RouteError::Unknown { .. })
    ));
    alice.routing().report(report, Some(TIMEOUT)).await.expect("the engine is known");

    start_engine(&bob, 3).await;
    assert_eq!(look_up(&alice, 0).await.workers[0].gpu_blocks, 12);
    assert_eq!([stored_blocks(&alice, 0).await, stored_blocks(&bob, 0).await], [PROMPT_BLOCKS, 0]);
    let explained = bob.routing().explain(prompt_chain(0), Some(TIMEOUT)).await.expect("the model is known");
    assert!(explained.unresponsive_nodes.is_empty() && !explained.prefix_ends.is_empty(), "{explained:?}");
    assert!(explained.prefix_ends.iter().all(|end| end.reason() == MissReason::NeverStored), "{explained:?}");
    for (role, expected) in [("namespace/bob", &["bob"][..]), ("reader", &["alice", "bob"][..])] {
        let models = site.client(role).engines().served_models().await.expect(role);
        assert_eq!(models.iter().map(|model| model.namespace.as_str()).collect::<Vec<_>>(), expected);
    }

    let gateway = site.client("router/alice");
    let request = PlacePromptRequest { chain: Some(prompt_chain(0)), ..Default::default() };
    let placed = gateway.routing().place(request, Some(TIMEOUT)).await.expect("there is a worker");
    assert!(placed.is_reserved && placed.plan.is_some_and(|plan| plan.resident_blocks == 12));
    bob.routing()
        .complete(&placed.request_id, Stage::Complete, Some(TIMEOUT))
        .await
        .expect("the id is valid");
    assert_eq!(
        gateway.routing().complete(&placed.request_id, Stage::Complete, Some(TIMEOUT)).await,
        Ok(true)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_operator_names_another_namespace() {
    let site = Site::start().await;
    let alice = site.client("namespace/alice");
    start_engine(&alice, 12).await;
    store(&alice, 0).await;

    let tokens = format!("--tokens={}", prompt(0).iter().map(u32::to_string).collect::<Vec<_>>().join(","));
    for command in ["lookup", "explain", "place"] {
        site.hearth("namespace/alice", &[command, "--model=m", &tokens]).assert_printed(0, "e");
        site.hearth("operator", &[command, "--model=m", &tokens, "--namespace=alice"]).assert_printed(0, "e");
    }
    let lookup = |role, flag| site.hearth(role, &["lookup", "--model=m", &tokens, flag]).all_text();
    assert!(lookup("operator", "--namespace=carol").contains("hearth namespace put carol"));
    assert!(lookup("operator", "--tenant=alice").contains("names one with --namespace"));
    assert!(lookup("namespace/bob", "--namespace=alice").contains("works only in the namespace \"bob\""));
    site.hearth("operator", &["get", "0011223344556677", "--namespace=alice"])
        .assert_refused("hearth certs issue namespace/alice");

    let query = json!({ "model_name": "m", "token_ids": prompt(0) });
    for role in ["operator", "namespace/alice", "router/alice"] {
        let response = site.http(role, "alice", "/query", Some(query.clone())).await;
        assert!(response.contains(r#""gpu":192"#), "{role}: {response}");
    }
    for role in ["namespace/bob", "router/bob", "namespace/default", "router", "reader"] {
        let mut refusals = Vec::new();
        for namespace in ["alice", "carol"] {
            let response = site.http(role, namespace, "/query", Some(query.clone())).await;
            assert!(response.starts_with("HTTP/1.1 403"), "{role}: {response}");
            refusals.push(response.split_once("\r\n\r\n").expect("a body").1.to_owned());
        }
        assert_eq!(refusals[0], refusals[1], "the refusal does not reveal which namespaces exist");
    }

    let mut salts = std::collections::BTreeSet::new();
    for role in ["router", "router/alice", "router/bob"] {
        salts.insert(site.client(role).admin().salt_secret().await.expect(role).tenant_salt("research"));
    }
    assert_eq!(salts.len(), 3, "the gateways of a namespace cannot compute the salts of another");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_hints_of_a_tenant_reach_its_own_blocks_and_no_others() {
    const RETAINED: u32 = 1;
    const CONTROL: u32 = 2;
    const DEMOTED: u32 = 3;
    let site = Site::start().await;
    let alice = site.client("namespace/alice");
    let bob = site.client("namespace/bob");
    let beside_router = Client::new(config(&site.router, Some(&site.certificate("namespace/alice"))));
    let beside_router = beside_router.expect("an address");
    for client in [&beside_router, &bob] {
        start_engine(client, 1).await;
    }
    for seed in [RETAINED, CONTROL, DEMOTED] {
        store(&alice, seed).await;
    }

    let prefix = RetainedPrefix { tokens: u32::MAX, priority: 80, duration_ms: 600_000 };
    let retain = HintPromptRequest { retain: vec![prefix], ..Default::default() };
    let demote = HintPromptRequest { demote_from: Some(0), ..Default::default() };
    let prefetch = HintPromptRequest { prefetch: Some(PrefetchHint::default()), ..Default::default() };
    hint(&alice, RETAINED, retain.clone()).await;
    hint(&alice, DEMOTED, demote.clone()).await;
    for (seed, hints) in [(RETAINED, &demote), (CONTROL, &retain), (CONTROL, &prefetch)] {
        assert_eq!(hint(&bob, seed, hints.clone()).await.stored_tokens, 0);
    }

    let held = async |seed| {
        let located = alice.locate(&segments(seed), Some(TIMEOUT)).await;
        located.replicas().iter().filter(|replicas| !replicas.is_empty()).count()
    };
    let mut seed = 0;
    let mut flood_until_evicted = async |evicted| {
        while held(evicted).await > 0 {
            seed += 1;
            assert!(seed <= 256, "prompt {evicted} has outlasted twice the node's capacity");
            put_all(&alice, &chain(seed, 2), SEGMENT_BYTES, AckLevel::Durable).await.expect("stored");
            // The directory learns of evictions a moment later.
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    flood_until_evicted(DEMOTED).await;
    assert!(held(CONTROL).await > 0, "the older prompt outlasts the demoted one");
    flood_until_evicted(CONTROL).await;
    assert_eq!(held(RETAINED).await, segments(RETAINED).len());

    start_engine(&beside_router, 1).await;
    assert_eq!(hint(&alice, RETAINED, prefetch).await.prefetched_tokens, PROMPT_BLOCKS * BLOCK_TOKENS);
    wait_until("the prompt is in the memory of the engine's node", async || {
        let located = alice.locate(&segments(RETAINED), Some(TIMEOUT)).await;
        let is_there = |replica: &Replica| replica.node == ROUTER_NODE && replica.tier == Tier::Host;
        located.replicas().iter().all(|replicas| replicas.iter().any(is_there))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_namespace_leaves_no_engine_and_no_registration_in_the_router() {
    let site = Site::start().await;
    let alice = site.client("namespace/alice");
    start_engine(&alice, 12).await;
    let publisher = Engine::start().await;
    let registration = json!({ "modelname": "m", "instance_id": "zmq", "block_size": BLOCK_TOKENS, "endpoint": publisher.endpoint });
    for namespace in ["alice", "bob"] {
        let response = site.http("operator", namespace, "/register", Some(registration.clone())).await;
        assert!(response.starts_with("HTTP/1.1 201"), "{response}");
    }
    for (role, has_publisher) in
        [("namespace/alice", true), ("namespace/bob", true), ("namespace/default", false)]
    {
        assert_eq!(site.http(role, "", "/workers", None).await.contains("zmq"), has_publisher, "{role}");
    }

    site.hearth("operator", &["namespace", "delete", "alice"]).assert_printed(0, "revoked");
    let refused = alice.routing().lookup(prompt_chain(0), Some(TIMEOUT)).await.expect_err("it is deleted");
    assert!(refused.to_string().contains("\"alice\" does not exist"), "{refused}");
    let reader = raw_client(&site.certificate("reader"));
    wait_until("the router follows only the publisher of the other namespace", async || {
        let metrics = get(connect(&reader, site.router.http_port).await, "/metrics").await;
        let counts = metrics.lines().filter(|line| line.starts_with("hearth_router_publishers{"));
        counts.filter_map(|line| line.rsplit(' ').next()?.parse::<u32>().ok()).sum::<u32>() == 1
    })
    .await;
    assert!(site.http("namespace/bob", "", "/workers", None).await.contains("zmq"));
}
