//! Tests of the fields that engines receive: API key, cache salt, adapter name and priority.

use super::*;

#[tokio::test]
async fn engines_receive_their_key_and_a_salt_that_vllm_accepts() {
    let keys = tempfile::tempdir().expect("a temporary folder");
    let settings = format!("engine_key = {:?}", Fixture::write_keys(keys.path(), "key", "secret\n"));
    let check = async |request: axum::extract::Request, next: axum::middleware::Next| {
        let has_key = request.headers().get("authorization").is_some_and(|key| key == "Bearer secret");
        if has_key { next.run(request).await } else { StatusCode::UNAUTHORIZED.into_response() }
    };
    let folder = tempfile::tempdir().expect("a temporary folder");
    ScriptedEngine::start(folder.path(), 0, call_twice).await;
    let complete = async |Json(body): Json<Value>| {
        let salt = body["cache_salt"].as_str().unwrap_or_default();
        let is_valid = (1..=128).contains(&salt.len()) && !salt.contains(['@', '/', '\\', '\0']);
        if is_valid { yes() } else { error_event(400) }
    };
    let routes = plain(folder.path()).route(PATHS[0], post(complete));
    let url = listen(routes.layer(axum::middleware::from_fn(check))).await;
    let fixture = Fixture::serve(folder, Vec::new(), vec![format!("one={url}")], &settings).await;
    for salt in ["c".into(), "me@example.com".into(), "c".repeat(200)] {
        let reply = fixture.ask(PATHS[0], &question(json!({ "cache_salt": salt }))).await;
        assert_eq!(reply.status, StatusCode::OK, "{}", reply.text);
    }
}

#[tokio::test]
async fn sglang_serves_adapters_and_reports_stop_sequences() {
    let stopped = json!({ "choices": [{ "delta": { "content": "Yes" }, "finish_reason": "stop", "matched_stop": "END" }] });
    let answer = move |_| std::future::ready(events(std::slice::from_ref(&stopped)));
    let engines = RawEngines::start(1, "", sglang, answer).await;
    for (model, sent) in [(MODEL, MODEL), ("tuned", "scripted:tuned")] {
        let body = question(json!({ "model": model, "stop_sequences": ["END"] }));
        assert!(engines.gateway.ask(PATHS[2], &body).await.text.contains(r#""stop_sequence":"END""#));
        assert_eq!(engines.last().body["priority"], 0, "SGLang would serve it last without one");
        assert_eq!(engines.last().body["model"], sent);
    }
}

#[tokio::test]
async fn an_urgent_request_has_the_sign_that_its_engine_serves_first() {
    for (order, expected) in
        [("off", Value::Null), ("auto", json!(-5)), ("lower-first", json!(-5)), ("higher-first", json!(5))]
    {
        let settings = format!("engine_priority = {order:?}");
        let fixture = Fixture::start_with(1, &settings, |_: &str| Ok("Yes.".into())).await;
        let body = json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" }],
            "nvext": { "agent_hints": { "priority": 5 } } });
        fixture.ask(PATHS[0], &body).await;
        assert_eq!(fixture.engines[0].requests()[0].body["priority"], expected);
    }
}
