//! Tests of the router commands of `hearth`.

use hearth_client::combine_salts;
use hearth_harness::TestCluster;
use hearth_proto::router::ReportEngineRequest;
use hearth_router::catalog::hashes::local_hashes;
use serde_json::json;

use super::engine::{Engine, batch, message_pack};
use super::{BLOCK, post};
use crate::support::{CommandOutput, hearth, read_metrics, start_nodes, wait_until};

/// A node that follows two engines: "e" has three blocks, "f" none.
struct RouterFixture {
    cluster: TestCluster,
    first_engine: Engine,
    second_engine: Engine,
}

impl RouterFixture {
    async fn start() -> Self {
        let cluster = start_nodes(1).await;
        let (mut first_engine, second_engine) = (Engine::start().await, Engine::start().await);
        first_engine.stored(&[1, 2, 3], None, &(0..3 * BLOCK).collect::<Vec<_>>(), "GPU").await;
        let fixture = Self { cluster, first_engine, second_engine };
        for (engine, instance) in [(&fixture.first_engine, "e"), (&fixture.second_engine, "f")] {
            let request = json!({
                "type": "vLLM", "model_name": "m", "instance_id": instance, "block_size": BLOCK,
                "endpoint": engine.endpoint, "replay_endpoint": engine.replay_endpoint,
            });
            let (code, answer) = post(fixture.cluster.nodes[0].http_port, "/register", &request).await;
            assert_eq!(code, 201, "{answer}");
        }
        fixture.wait_held(3).await;
        fixture
    }

    async fn wait_held(&self, blocks: u32) {
        wait_until("the events are taken in", async || {
            let found = self.ask("lookup", &tokens(3), &["-o", "json"]);
            found.code == Some(if blocks == 3 { 0 } else { 3 })
                && found.json()["workers"][0]["gpu_blocks"] == blocks
        })
        .await;
    }

    fn run(&self, arguments: &[&str]) -> CommandOutput {
        hearth(&self.cluster.nodes[0].control_address(), arguments)
    }

    /// Runs a router command for a prompt of the model.
    fn ask(&self, command: &str, tokens: &str, flags: &[&str]) -> CommandOutput {
        self.run(&[&[command, "--model", "m", "--tokens", tokens], flags].concat())
    }
}

/// Returns the tokens of `blocks` blocks as an argument.
fn tokens(blocks: u32) -> String {
    (0..blocks * BLOCK).map(|token| token.to_string()).collect::<Vec<_>>().join(",")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_prompt_of_a_gateway_tenant_is_found_by_its_name_but_not_with_its_name_as_salt() {
    let mut fixture = RouterFixture::start().await;
    let client = fixture.cluster.client(0).await.expect("the node answers");
    let secret = client.admin().salt_secret().await.expect("the cluster creates its secret");
    let salt = combine_salts(&secret.tenant_salt("research"), "c");
    let prompt: Vec<u32> = (0..BLOCK).collect();
    let event = json!(["BlockStored", [9], null, prompt, BLOCK, null, "GPU", null, [[salt]]]);
    fixture.second_engine.publish(batch(&[message_pack(&event)])).await;

    let lookup = |flags: &[&str]| fixture.ask("lookup", &tokens(1), flags).code;
    wait_until("the event is applied", async || {
        lookup(&["--gateway-tenant=research", "--cache-salt=c"]) == Some(0)
    })
    .await;
    assert_eq!(lookup(&["--gateway-tenant=production", "--cache-salt=c"]), Some(3));
    assert_eq!(lookup(&["--cache-salt", &combine_salts("research", "c")]), Some(3));
}

#[tokio::test(flavor = "multi_thread")]
async fn names_stay_text_in_every_output() {
    const NAME: &str = "a\nforged\r\x1b[2J\u{9b}\u{202e}";
    let fixture = RouterFixture::start().await;
    let port = fixture.cluster.nodes[0].http_port;
    let mut engines = Vec::new();
    // The exporter of metrics would print the last two names as the same label.
    for model in [NAME, r"b\", r"b\\"] {
        let engine = Engine::start().await;
        let request = json!({ "model_name": model, "instance_id": NAME, "block_size": BLOCK, "endpoint": engine.endpoint });
        let (code, response) = post(port, "/register", &request).await;
        assert_eq!(code, 201, "{response}");
        engines.push(engine);
    }
    let client = fixture.cluster.client(0).await.expect("the node responds");
    let report = ReportEngineRequest { process: "p".into(), models: vec![NAME.into()], ..Default::default() };
    client.engines().report(report, None).await.expect("the report is valid");

    let prompt = tokens(1);
    let run = |command: &[&str]| fixture.run(&[command, &["--model", NAME, "--tokens", &prompt]].concat());
    wait_until("the engine can get requests", async || run(&["place"]).code == Some(0)).await;
    let json = run(&["lookup", "-o", "json"]);
    assert_eq!(json.json()["workers"][0]["instance"], NAME);

    let mut texts = vec![read_metrics(port).await, json.out, fixture.run(&["status"]).all_text()];
    for command in [&["place"][..], &["place", "--explain"], &["explain"], &["lookup"]] {
        texts.push(run(command).all_text());
    }
    for text in &texts {
        assert!(text.contains("nforged"), "{text}");
        assert!(
            !text.contains(['\r', '\x1b', '\u{9b}', '\u{202e}']) && !text.contains("\nforged"),
            "{text:?}"
        );
    }
    for label in [r#"workers{model="b\\\\","#, r#"workers{model="b\\\\\\\\","#] {
        assert_eq!(texts[0].matches(label).count(), 1, "{label}: {}", texts[0]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn files_and_bodies_may_have_a_byte_order_mark() {
    let fixture = RouterFixture::start().await;
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let marked = format!("\u{FEFF}[{}]\r\n", tokens(3));
    for content in [marked.clone().into_bytes(), marked.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
        std::fs::write(file.path(), content).expect("the file is writable");
        let path = file.path().to_str().expect("a printable path");
        let found = fixture.run(&["lookup", "--model", "m", "--tokens-file", path]);
        assert_eq!(found.code, Some(0), "{}", found.all_text());
    }

    let url = format!("http://127.0.0.1:{}/v1/lookup", fixture.cluster.nodes[0].http_port);
    let body = format!("\u{FEFF}{}", json!({ "chain": { "model": "m", "token_ids": [1] } }));
    let request = reqwest::Client::builder().no_proxy().build().expect("a client").post(url);
    let response = request.header("content-type", "application/json").body(body).send().await;
    assert_eq!(response.expect("the node responds").status(), 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn lookup_shows_the_blocks_of_engines_and_nodes() {
    let fixture = RouterFixture::start().await;
    let table = fixture.ask("lookup", &tokens(4), &[]);
    assert_eq!(table.code, Some(3), "the last block is missing: {}{}", table.out, table.error);
    let words: Vec<&str> = table.out.split_whitespace().collect();
    assert!(words.windows(6).any(|row| row == ["e", "0", "3", "3", "3", "48"]), "{}", table.out);
    assert!(words.windows(6).any(|row| row == ["f", "0", "0", "0", "0", "0"]), "{}", table.out);
    assert!(table.out.contains("block 3 is not cached"), "{}", table.out);

    let found = fixture.ask("lookup", &tokens(4), &["-o", "json"]).json();
    assert_eq!((&found["blocks"], &found["block_size"]), (&json!(4), &json!(BLOCK)), "{found}");
    let all: Vec<u32> = (0..3 * BLOCK).collect();
    let hashes = local_hashes(&all, BLOCK, None, None).iter().map(u64::to_string).collect::<Vec<_>>();
    let by_hash = fixture.run(&["lookup", "--model", "m", "--block-hashes", &hashes.join(","), "-o", "json"]);
    assert_eq!(by_hash.json()["workers"][0]["gpu_blocks"], 3, "{}", by_hash.out);

    let folder = tempfile::tempdir().expect("a temporary folder");
    let file = folder.path().join("kv.bin");
    std::fs::write(&file, [7; 2_000]).expect("writable");
    let file = file.to_str().expect("a printable path");
    let stored = ["00000000000000aa", "00000000000000bb"];
    let put = fixture.run(&["put", file, "--block-bytes", "1000", "--hash", stored[0], "--hash", stored[1]]);
    assert_eq!(put.code, Some(0), "{}", put.error);
    let ask = ["lookup", "--model", "m", "--block-size", "16", "0xaa", "0xbb", "0xcc", "--layout", "raw"];
    // A busy node reports blocks some time after it has acknowledged them.
    wait_until("the node's blocks are counted", async || {
        let found = fixture.run(&[&ask[..], &["-o", "json"]].concat());
        assert_eq!(found.code, Some(3), "{}{}", found.out, found.error);
        let found = found.json();
        (&found["nodes"][0]["host_blocks"], &found["cluster"]["disk_blocks"]) == (&json!(2), &json!(2))
    })
    .await;
    let table = fixture.run(&ask);
    assert!(table.out.contains("together") && table.out.contains("ms old"), "{}", table.out);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_is_placed_reserved_and_completed() {
    let fixture = RouterFixture::start().await;
    let ask = |flags: &[&str]| fixture.ask("place", &tokens(4), flags);
    let dry = ask(&["--explain", "-o", "json"]);
    assert_eq!(dry.code, Some(0), "{}", dry.error);
    let dry = dry.json();
    assert_eq!((&dry["instance"], &dry["is_reserved"]), (&json!("e"), &json!(false)), "{dry}");
    let candidates = dry["candidates"].as_array().expect("a list");
    assert_eq!((candidates.len(), &candidates[1]["instance"]), (2, &json!("f")), "{dry}");
    assert_eq!(candidates[0]["plan"]["resident_blocks"], 3, "{dry}");
    let table = ask(&["--explain"]);
    for expected in ["e would take it", "nothing is reserved", "QUEUE MS", "has 3 blocks, computes 16 tokens"]
    {
        assert!(table.out.contains(expected), "{expected}: {}", table.out);
    }
    let queued =
        || ask(&["--instances", "e", "-o", "json"]).json()["terms"]["queue_s"].as_f64().expect("seconds");
    assert_eq!(queued(), 0.0, "a placement without --reserve adds no load");
    assert_eq!(ask(&["--instances", "f", "-o", "json"]).json()["instance"], "f");

    let placed = ask(&["--reserve", "--instances", "e", "-o", "json"]).json();
    assert_eq!(placed["is_reserved"], true, "{placed}");
    let id = placed["request_id"].as_str().expect("a name").to_owned();
    assert!(queued() > 0.0, "the reservation adds load");
    let complete = |flags: &[&str]| fixture.run(&[&["complete", &id], flags].concat());
    assert_eq!(complete(&["--prefill-done", "-o", "json"]).json(), json!({ "changed": true }));
    assert_eq!(queued(), 0.0, "the load is removed after the prefill");
    let done = complete(&[]);
    assert_eq!((done.code, done.out.trim()), (Some(0), "recorded the end of the request"));
    assert_eq!(complete(&["-o", "json"]).json(), json!({ "changed": false }));

    let named = ask(&["--reserve", "--request-id", &"ab".repeat(16)]);
    assert!(
        named.out.contains(&format!("hearth complete {}", "ab".repeat(16))),
        "{}{}",
        named.out,
        named.error
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_gives_the_reason_for_missing_blocks() {
    let mut fixture = RouterFixture::start().await;
    fixture.first_engine.removed(&[2], "GPU").await;
    fixture.wait_held(1).await;
    let run = fixture.ask("explain", &tokens(3), &[]);
    assert_eq!(run.code, Some(3), "{}{}", run.out, run.error);
    for expected in
        ["holds the first block, not the next", "does not hold the first block", "block 1 is not cached"]
    {
        assert!(run.out.contains(expected), "{expected}: {}", run.out);
    }
    let answer = fixture.ask("explain", &tokens(3), &["-o", "json"]).json();
    assert_eq!(answer["lookup"]["workers"][0]["disk_blocks"], 1, "{answer}");
    assert!(answer["prefix_ends"].is_array() && answer["unresponsive_nodes"] == json!([]), "{answer}");
    let run = fixture.ask("explain", &tokens(1), &[]);
    assert!(run.code == Some(0) && run.out.contains("e holds all blocks"), "{}{}", run.out, run.error);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_are_refused_with_the_reason() {
    let fixture = RouterFixture::start().await;
    let folder = tempfile::tempdir().expect("a temporary folder");
    let file = |name: &str, content: &str| {
        let path = folder.path().join(name);
        std::fs::write(&path, content).expect("writable");
        path.to_str().expect("a printable path").to_owned()
    };
    let many: Vec<u64> = (0..100_000).collect();
    let many = file("many", &json!(many).to_string());
    let (empty, broken) = (file("empty", " \n"), file("broken", "1 2 x"));
    for command in ["lookup", "place", "explain"] {
        for (flags, expected) in [
            (&["--model", "other", "--tokens", "1"][..], "no worker is registered"),
            (&["--model", "m", "--seq-hashes-file", &many], "at most"),
            (&["--model", "m", "--tokens-file", &empty], "no numbers"),
            (&["--model", "m", "--tokens-file", &broken], "\"x\""),
            (&["--model", "m"], "required"),
        ] {
            let run = fixture.run(&[&[command], flags].concat());
            assert!(
                run.code == Some(2) && run.error.contains(expected),
                "{command} {flags:?}: {:?} {}",
                run.code,
                run.error
            );
        }
    }
}
