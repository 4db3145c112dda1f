//! Tests of engine errors and invalid engine responses, and of the error that the client receives for each.

use super::*;

#[tokio::test]
async fn errors_of_engines_have_the_right_status_and_only_theirs_are_retried() {
    fn status(code: u16) -> Response {
        (StatusCode::from_u16(code).expect("a status"), Json(json!({ "message": "the engine's words" })))
            .into_response()
    }
    // The answer of both engines, the client's status, the number of attempts and a part of the message.
    type Case = (fn() -> Response, u16, usize, &'static str);
    const CASES: [Case; 13] = [
        (|| error_event(400), 400, 1, "the engine's words"),
        (|| error_event(500), 502, 2, "the engine's words"),
        (|| status(422), 400, 1, "the engine's words"),
        (|| status(401), 502, 2, "the engine's words"),
        (|| status(404), 502, 2, "the engine's words"),
        (|| status(408), 502, 2, "the engine's words"),
        (|| events(&[json!({ "foo": 1 })]), 502, 2, "finish_reason"),
        (|| events(&[json!({ "choices": [{ "delta": { "content": "Ye" } }] })]), 200, 1, "finish_reason"),
        (|| events(&[json!({ "choices": [{ "finish_reason": "abort" }] })]), 502, 3, "abort"),
        (|| endless(": ping\n".repeat(1_000)).into_response(), 502, 2, "without any text"),
        // Empty lines are cheap to parse, so the gateway reaches its limit before a ping sends the status 200.
        (
            || endless(format!("data: {{\"foo\":1}}{}", "\n".repeat(32)).repeat(1_000)).into_response(),
            502,
            2,
            "without any text",
        ),
        // The gateway relays these events. With empty lines, it reaches its limit before the client's buffer stays full.
        (
            || {
                endless(format!("data: {{\"choices\":[{{}}]}}{}", "\n".repeat(32)).repeat(1_000))
                    .into_response()
            },
            200,
            1,
            "without any text",
        ),
        (|| (StatusCode::BAD_REQUEST, endless("endless ".repeat(1_000))).into_response(), 400, 1, "endless"),
    ];
    let answer = async |request: Received| match request.body["seed"].as_u64() {
        Some(case) => CASES[case as usize].0(),
        None => yes(),
    };
    let engines = RawEngines::start(2, "", plain, answer).await;
    for (case, (_, status, attempts, words)) in CASES.into_iter().enumerate() {
        let reply = engines.ask(json!({ "seed": case })).await;
        let sent = engines.received().iter().filter(|request| request.body["seed"] == case).count();
        assert_eq!((reply.status.as_u16(), sent), (status, attempts), "case {case}: {}", reply.text);
        assert!(reply.text.contains(words), "case {case}: {}", reply.text);
    }
}

#[tokio::test]
async fn an_overloaded_engine_gets_the_request_again_until_the_limit() {
    let attempts = Arc::new(AtomicUsize::new(0));
    let answer = move |request: Received| {
        let is_refused = request.body["seed"] == 13 || attempts.fetch_add(1, Ordering::Relaxed) < 2;
        std::future::ready(if is_refused { error_event(503) } else { yes() })
    };
    let mut engines = RawEngines::start(1, "", plain, answer.clone()).await;
    assert_eq!(engines.ask(json!({})).await.status, StatusCode::OK);
    engines = RawEngines::start(2, "wait_limit_s = 1", plain, answer).await;
    let reply = engines.ask(json!({ "seed": 13 })).await;
    assert!(
        reply.status == StatusCode::SERVICE_UNAVAILABLE && reply.text.contains("the engine's words"),
        "{}",
        reply.text
    );
}

#[tokio::test]
async fn an_endless_or_invalid_answer_ends_with_an_error() {
    let answer = async |request: Received| match request.body["seed"].as_u64() {
        Some(0) => endless(format!(
            "data: {}\n\n",
            json!({ "choices": [{ "delta": { "content": "a".repeat(100_000) } }] })
        ))
        .into_response(),
        Some(2) => "[1]".into_response(),
        Some(5) => r#"{"choices": [{"message": {"content": 5}, "finish_reason": "stop"}]}"#.into_response(),
        Some(3) => r#"{"choices": [{"finish_reason": "stop"}]}"#.into_response(),
        _ => yes(),
    };
    let engines = RawEngines::start(1, "", plain, answer).await;
    let reply = engines.gateway.ask(PATHS[2], &question(json!({ "seed": 0 }))).await;
    assert!(
        reply
            .text
            .lines()
            .rfind(|line| !line.is_empty())
            .is_some_and(|last| last.contains("the response has more than"))
    );
    for seed in 2..=5 {
        assert_eq!(
            engines.gateway.ask(PATHS[2], &question(json!({ "seed": seed, "stream": false }))).await.status,
            StatusCode::BAD_GATEWAY,
            "{seed}"
        );
    }
}

#[tokio::test]
async fn an_answer_that_is_too_large_is_computed_once_and_charged_to_the_caller() {
    let answer = async |request: Received| match request.body["seed"].as_u64() {
        Some(0) => endless(" ".repeat(100_000)).into_response(),
        Some(1) => format!("data: [{}0]\n\n", "0,".repeat(1 << 20)).into_response(),
        _ => format!("[{}0]", "0,".repeat(4 << 20)).into_response(),
    };
    let keys = tempfile::tempdir().expect("a temporary folder");
    let key_file = Fixture::write_keys(keys.path(), "a", "a");
    let settings = format!("[tenants.a]\nkeys = {key_file:?}\ntokens_per_minute = 1");
    for (seed, is_streamed) in [(0, false), (0, true), (1, true), (2, false)] {
        let engines = RawEngines::start(3, &settings, plain, answer).await;
        let body = question(json!({ "seed": seed, "stream": is_streamed, "max_tokens": 8_000 })).to_string();
        let ask = async || engines.gateway.post(PATHS[0], body.clone(), &[("x-api-key", "a")]).await;

        let reply = ask().await;
        assert_eq!(reply.status, StatusCode::BAD_REQUEST, "{seed}: {}", reply.text);
        assert!(reply.text.contains("the response has more than"), "{}", reply.text);
        assert_eq!(reply.headers["x-should-retry"], "false");
        assert_eq!(engines.received().len(), 1, "neither another attempt nor a probe");

        let refused = ask().await;
        assert_eq!(refused.status, StatusCode::TOO_MANY_REQUESTS);
        let wait_s: u64 = refused.headers["retry-after"].to_str().expect("text").parse().expect("a number");
        // Each token of the debt takes a minute. A stream has failed before its first token.
        assert_eq!(wait_s / 60 > 8_000, !is_streamed, "{wait_s}");
    }
}

#[tokio::test]
async fn an_error_after_the_status_is_an_event_of_the_protocol() {
    let (release, released) = watch::channel(false);
    let answer = move |_| {
        let mut released = released.clone();
        async move {
            released.wait_for(|released| *released).await.expect("the test runs");
            error_event(400)
        }
    };
    let engines = RawEngines::start(1, "", plain, answer).await;
    let Fixture { client, address, .. } = &engines.gateway;
    let send = |path| client.post(format!("{address}{path}")).json(&question_for(path)).send();
    let responses = futures::future::try_join_all(PATHS.map(send)).await.expect("pings arrive");
    release.send_replace(true);
    let mut streams: Vec<Vec<Value>> = Vec::new();
    for response in responses {
        let text = response.text().await.expect("a complete answer");
        let data = text.lines().filter_map(|line| line.strip_prefix("data: "));
        streams.push(data.map(|data| serde_json::from_str(data).expect("JSON")).collect());
    }
    let [chat, responses, messages] = [0, 1, 2].map(|index| streams[index].last().expect("an event"));
    assert_eq!(chat["error"]["message"], "the engine's words");
    assert_eq!(messages["error"]["type"], "invalid_request_error");
    // Only events reset the timeout of Codex.
    assert_eq!(
        [&streams[1][0]["type"], &streams[1][1]["type"]],
        ["response.created", "response.in_progress"]
    );
    assert_eq!(streams[1].iter().filter(|event| event["type"] == "response.created").count(), 1);
    assert_eq!(responses["type"], "response.failed");
    assert_eq!(responses["sequence_number"], streams[1].len() - 1);
    assert_eq!(responses["response"]["error"]["code"], "invalid_prompt");
}
