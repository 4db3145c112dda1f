//! Tests of the preparations for a session's next turn: prewarm requests, prefetch and speculative prefill.

use hearth_client::Chain;
use hearth_harness::blocks::{chain, put_all};
use hearth_harness::{ClusterOptions, NodeOptions, TIMEOUT, TestCluster};
use hearth_proto::router::{EngineLayout, HashFunction, KeySeries, PrefixHashing, ReportEngineRequest};
use hearth_proto::{AckLevel, LayoutId, Tier};
use hearth_router::stored::{HashedPrompt, StoredLayout};

use crate::scripted::PAUSE;
use crate::*;

const MIB: usize = 1 << 20;

fn yes(_: &str) -> Result<String, StatusCode> {
    Ok("Yes.".into())
}

/// Returns a request with one message in the protocol of a path, and with further `fields`.
fn question(path: &str, text: &str, fields: &Value) -> Value {
    let mut body = fields.clone();
    body["model"] = MODEL.into();
    body[if path == PATHS[1] { "input" } else { "messages" }] = json!([{ "role": "user", "content": text }]);
    body
}

fn speculative() -> Value {
    json!({ "nvext": { "agent_hints": { "speculative_prefill": true } } })
}

fn count_speculative(engine: &ScriptedEngine) -> usize {
    engine.requests().iter().filter(|request| request.body["max_tokens"] == 1).count()
}

#[tokio::test]
async fn the_start_of_the_next_prompt_is_computed_in_advance() {
    let fixture = Fixture::start(1, call_twice).await;
    let mut messages = vec![json!({ "role": "user", "content": "List." })];
    let tools = json!([{ "type": "function", "function": { "name": "Bash", "parameters": {} } }]);
    let hints = json!({ "agent_hints": { "speculative_prefill": true } });
    let body = json!({ "model": MODEL, "messages": messages, "tools": tools, "nvext": hints });
    let answer = fixture.ask(PATHS[0], &body).await.json();
    until(async || fixture.engines[0].requests().len() == 2).await;
    let message = answer["choices"][0]["message"].clone();
    let id = message["tool_calls"][0]["id"].clone();
    messages.extend([message, json!({ "role": "tool", "tool_call_id": id, "content": "a b" })]);
    fixture.ask(PATHS[0], &json!({ "model": MODEL, "messages": messages, "tools": tools })).await;
    let requests = fixture.engines[0].requests();
    assert_eq!(requests[1].body["max_tokens"], 1);
    let known = requests[1].prompt.split_once("<tool_response>").expect("a placeholder for the result").0;
    assert!(known.contains("</tool_call>") && requests[2].prompt.starts_with(known), "{known}");
}

#[tokio::test]
async fn speculative_prefills_wait_for_idle_capacity_and_end_with_their_next_turn() {
    let answer = |prompt: &str| {
        Ok(if prompt.contains("Long") { format!("Once upon a {PAUSE}") } else { "Yes.".into() })
    };
    let fixture = Fixture::start_with(1, "engine_requests = 4", answer).await;
    let mut running = Vec::new();
    for text in ["Long 1", "Long 2"] {
        let body = question(PATHS[0], text, &json!({ "stream": true }));
        let request = fixture.client.post(format!("{}{}", fixture.address, PATHS[0])).json(&body);
        running.push(request.send().await.expect("the gateway answers"));
    }

    let mut bodies: Vec<Value> =
        (0..101).map(|number| question(PATHS[0], &number.to_string(), &speculative())).collect();
    bodies[0]["prompt_cache_key"] = "app".into();
    bodies[1]["priority"] = 50.into();
    let mut last = question(PATHS[0], "Last", &speculative());
    last["nvext"]["session_control"] = json!({ "action": "close" });
    bodies.push(last);
    futures::future::join_all(bodies.iter().map(|body| fixture.ask(PATHS[0], body))).await;
    fixture.ask(PATHS[0], &question(PATHS[0], "100", &json!({}))).await;
    // Another conversation with the same name cancels nothing.
    fixture.ask(PATHS[0], &question(PATHS[0], "Another", &json!({ "prompt_cache_key": "app" }))).await;
    assert_eq!(count_speculative(&fixture.engines[0]), 0, "half of the engine's requests run");

    fixture.engines[0].resumed.cancel();
    until(async || count_speculative(&fixture.engines[0]) == 100).await;
    let requests = fixture.engines[0].requests();
    assert_eq!(requests.iter().filter(|request| request.prompt.contains("user\n100<")).count(), 2);
    assert_eq!(requests.iter().filter(|request| request.prompt.contains("Last")).count(), 1);
    assert_eq!(requests.iter().filter(|request| request.body["priority"].is_number()).count(), 1);
}

#[tokio::test]
async fn a_prewarm_has_an_empty_answer_without_an_engine() {
    let fixture = Fixture::start_with(1, WITH_NODES, yes).await;
    for (path, limit, last_event) in [
        (PATHS[0], "max_completion_tokens", "[DONE]"),
        (PATHS[1], "max_output_tokens", "response.completed"),
        (PATHS[2], "max_tokens", "message_stop"),
    ] {
        let forms = [
            json!({ limit: 0 }),
            json!({ "generate": false }),
            json!({ "prompt_cache_options": { "prewarm": true } }),
        ];
        for form in forms {
            let mut body = question(path, "Well?", &form);
            let reply = fixture.ask(path, &body).await;
            assert_eq!(reply.status, StatusCode::OK, "{}", reply.text);
            let usage = &reply.json()["usage"];
            assert!(usage["output_tokens"] == 0 || usage["completion_tokens"] == 0, "{}", reply.text);

            body["stream"] = true.into();
            let reply = fixture.ask(path, &body).await;
            assert!(reply.text.contains(last_event) && !reply.text.contains("\"error\":{"), "{}", reply.text);
        }
    }
    let scoring = question(PATHS[0], "Well?", &json!({ "max_tokens": 0, "prompt_logprobs": 1 }));
    assert_eq!(fixture.ask(PATHS[0], &scoring).await.status, StatusCode::BAD_REQUEST);
    assert!(fixture.engines[0].requests().is_empty());
}

#[tokio::test]
async fn a_prewarm_between_a_call_and_its_result_changes_nothing_in_the_conversation() {
    let fixture = Fixture::start_with(1, WITH_NODES, call_twice).await;
    let tools = json!({ "tools": [{ "type": "function", "name": "Bash", "parameters": {} }] });
    let first = fixture.ask(PATHS[1], &question(PATHS[1], "List.", &tools)).await.json();
    let mut next = tools.clone();
    next["model"] = MODEL.into();
    next["previous_response_id"] = first["id"].clone();
    next["generate"] = false.into();
    let prewarm = fixture.ask(PATHS[1], &next).await.json();

    next["previous_response_id"] = prewarm["id"].clone();
    next["generate"] = true.into();
    let call = first["output"].as_array().and_then(|output| output.last()).expect("a call");
    next["input"] = json!([{ "type": "function_call_output", "call_id": call["call_id"], "output": "a b" }]);
    let reply = fixture.ask(PATHS[1], &next).await;
    assert_eq!((reply.status, reply.changed), (StatusCode::OK, None), "{}", reply.text);
    assert_continued(&fixture.engines[0]);
    let requests = fixture.engines[0].requests();
    let [first, second] =
        [0, 1].map(|index| sessions::payloads(&requests[index].body, "kv.demote").remove(0));
    assert_eq!(first["request"], second["previous"]);
}

fn layout() -> EngineLayout {
    let function = HashFunction::VllmSha256Cbor.into();
    let layout_id = LayoutId([1; 32]).in_epoch(1).0.to_vec().into();
    EngineLayout {
        models: vec![MODEL.into()],
        model_tag: vec![1; 4].into(),
        epoch: 1,
        block_tokens: 16,
        hashing: Some(PrefixHashing { function, tokens: 16, lookahead_tokens: 0, root: vec![0; 32].into() }),
        series: vec![KeySeries { layout_id, tokens: 256, parts: 1, stored_parts: 1, ..KeySeries::default() }],
        ..EngineLayout::default()
    }
}

/// Returns the keys under which an engine with [`layout`] stores the prompt of a request.
fn segments_of(request: &scripted::ScriptedRequest) -> Chain {
    let tokens: Vec<u32> = request.tokens.iter().map(|token| *token as u32).collect();
    let prompt = HashedPrompt { tokens: &tokens, salt: request.body["cache_salt"].as_str(), adapter: None };
    let keys = StoredLayout::parse(&layout()).expect("the layout is valid").keys(&prompt).segments();
    Chain::from_keys(keys).expect("the prompt is short")
}

#[tokio::test(flavor = "multi_thread")]
async fn each_protocol_prefetches_its_own_session_now_or_after_a_time() {
    let node = NodeOptions {
        host_capacity: "128MiB".into(),
        nvme_capacity: "512MiB".into(),
        ..NodeOptions::default()
    };
    let options = ClusterOptions { nodes: 1, ..ClusterOptions::default() };
    let cluster = TestCluster::start_each(options, |_| node.clone()).await.expect("the node starts");
    let client = cluster.client(0).await.expect("the node answers");
    let fixture =
        Fixture::start_with(1, &format!("addr = [{:?}]", cluster.nodes[0].control_address()), yes).await;
    let count_in_memory = async |chain: &Chain| {
        let located = client.locate(chain, None).await;
        located.replicas().iter().flatten().filter(|replica| replica.tier == Tier::Host).count()
    };

    let after = |delay_ms: u32| json!({ "nvext": { "agent_hints": { "iat": delay_ms } } });
    let prefetched = [
        (PATHS[0], json!({ "max_tokens": 0 })),
        (PATHS[1], json!({ "prompt_cache_options": { "prewarm": true } })),
        (PATHS[2], json!({ "max_tokens": 0 })),
        (PATHS[0], after(100)),
        (PATHS[1], after(100)),
        (PATHS[2], after(100)),
    ];
    let controls = [
        (PATHS[0], json!({})),
        (PATHS[0], after(600_000)),
        (PATHS[0], json!({ "max_tokens": 0, "cache_salt": "another tenant" })),
    ];
    let mut sessions = Vec::new();
    for (number, (path, hint)) in controls.iter().chain(&prefetched).enumerate() {
        let text = number.to_string().repeat(1_050);
        fixture.ask(path, &question(path, &text, &json!({}))).await;
        let segments = segments_of(&fixture.last());
        put_all(&client, &segments, MIB, AckLevel::Durable).await.expect("stored");
        sessions.push((*path, question(path, &text, hint), segments));
    }
    for seed in 0..20 {
        put_all(&client, &chain(seed, 8), MIB, AckLevel::Durable).await.expect("stored");
    }
    for (_, _, segments) in &sessions {
        until(async || count_in_memory(segments).await == 0).await;
    }

    let report = ReportEngineRequest {
        process: "engine".into(),
        models: vec![MODEL.into()],
        instance: "engine-0".into(),
        layout: Some(layout()),
        ..ReportEngineRequest::default()
    };
    for (index, (path, body, segments)) in sessions.iter().enumerate() {
        client.engines().report(report.clone(), Some(TIMEOUT)).await.expect("the report is valid");
        assert_eq!(fixture.ask(path, body).await.status, StatusCode::OK);
        if index >= controls.len() {
            until(async || count_in_memory(segments).await == 4).await;
        }
    }
    for (_, body, segments) in &sessions[..controls.len()] {
        assert_eq!(count_in_memory(segments).await, 0, "{body}");
    }
}
