//! Admission by session, with a real router and an engine whose queue and cache the test controls.

use super::*;

/// What the engine reports.
#[derive(Default)]
struct EngineCondition {
    has_queue: AtomicBool,
    loses_blocks: AtomicBool,
}

/// Returns the fields of the first or the second turn of a session. The first message has 2,000 tokens.
fn turn(session: &str, number: usize) -> Value {
    let messages = [("user", "a".repeat(2_000)), ("assistant", "Yes.".into()), ("user", "And?".into())];
    let messages: Vec<Value> = messages[..2 * number - 1]
        .iter()
        .map(|(role, text)| json!({ "role": role, "content": text }))
        .collect();
    json!({ "session_id": session, "messages": messages })
}

async fn start_engine(node: &Node, settings: &str, endpoint: &str) -> (RawEngines, Arc<EngineCondition>) {
    let condition = Arc::<EngineCondition>::default();
    let describe = |folder: &Path| {
        let condition = Arc::clone(&condition);
        let metrics = move || {
            std::future::ready(format!(
                "vllm:cache_config_info{{block_size=\"16\",kv_cache_size_tokens=\"512000\"}} 1\n\
                 vllm:num_requests_waiting_by_reason{{reason=\"capacity\"}} {}\n",
                u8::from(condition.has_queue.load(Ordering::Relaxed))
            ))
        };
        // The gateway predicts prompts with the model's files only if the engine confirms them.
        let files = Arc::new(hearth_gateway::model::Model::load(folder).expect("valid files"));
        let tokenize = move |Json(body): Json<Value>| {
            std::future::ready(Json(json!({ "tokens": scripted::tokenize_request(&files, &body) })))
        };
        let sources = get(Json(json!({ "0": { "endpoint": endpoint } })));
        plain(folder)
            .route("/kv_event_sources", sources)
            .route("/metrics", get(metrics))
            .route("/tokenize", post(tokenize))
    };
    let folder = tempfile::tempdir().expect("a temporary folder");
    ScriptedEngine::start(folder.path(), 0, call_twice).await;
    let files = Arc::new(hearth_gateway::model::Model::load(folder.path()).expect("valid files"));
    let reported = Arc::clone(&condition);
    let answer = move |request: Received| {
        let tokens = scripted::tokenize_request(&files, &request.body).len();
        let cached = if reported.loses_blocks.load(Ordering::Relaxed) { 0 } else { tokens };
        let usage = json!({ "prompt_tokens": tokens, "prompt_tokens_details": { "cached_tokens": cached } });
        let choice = json!({ "delta": { "content": "Yes." }, "finish_reason": "stop" });
        std::future::ready(events(&[json!({ "choices": [choice], "usage": usage })]))
    };
    let engines = RawEngines::start(1, settings, describe, answer).await;
    let is_followed = |worker: &Value| worker["status"] == "active" && worker["endpoints"]["0"] == endpoint;
    until(async || workers(node).await.iter().any(is_followed)).await;
    let placement = &engines.gateway.gateway().fleet.model(MODEL).expect("the model is served").placement;
    placement.set_router_timeout(Duration::from_secs(60));
    (engines, condition)
}

/// Sends both turns of some sessions. The engine has a queue, so a request that is held fails at its limit.
async fn assert_sessions_are_served(engines: &RawEngines, name: &str, count: usize) {
    for session in 0..count {
        for number in 1..=2 {
            let reply = engines.ask(turn(&format!("{name}-{session}"), number)).await;
            assert_eq!(reply.status, StatusCode::OK, "{name} {session}: {}", reply.text);
        }
    }
}

pub(super) async fn check_admission(node: &Node, settings: &str) {
    let mut publisher = PubSocket::new();
    let endpoint = publisher.bind("tcp://127.0.0.1:0").await.expect("a free port").to_string();
    let (engines, condition) = start_engine(node, settings, &endpoint).await;
    condition.has_queue.store(true, Ordering::Relaxed);
    condition.loses_blocks.store(true, Ordering::Relaxed);
    assert_sessions_are_served(&engines, "off", 10).await;
    drop(engines);

    let (engines, condition) =
        start_engine(node, &format!("{settings}\nadmit_by_session = true"), &endpoint).await;
    condition.has_queue.store(true, Ordering::Relaxed);
    assert_sessions_are_served(&engines, "fitting", 10).await;
    condition.loses_blocks.store(true, Ordering::Relaxed);
    assert_sessions_are_served(&engines, "evidence", 5).await;

    let placement = &engines.gateway.gateway().fleet.model(MODEL).expect("the model is served").placement;
    let (held, ()) = tokio::join!(engines.ask(turn("cold", 1)), async {
        until(async || placement.request_counts() == (0, 1)).await;
        let mut urgent = turn("urgent", 1);
        urgent["priority"] = 5.into();
        for overtaking in [json!({}), urgent] {
            assert_eq!(engines.ask(overtaking).await.status, StatusCode::OK);
        }
        assert_eq!(placement.request_counts().1, 1);
        condition.has_queue.store(false, Ordering::Relaxed);
    });
    assert_eq!(held.status, StatusCode::OK, "{}", held.text);
}
