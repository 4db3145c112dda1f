//! Which errors make a client repeat its request.

use super::*;

/// Returns a question in the protocol of `path`. The engines recognise it by its text.
fn harmful_question(path: &str, is_streamed: bool) -> Value {
    if path == PATHS[1] {
        return json!({ "model": MODEL, "input": "Crash!", "stream": is_streamed });
    }
    let messages = json!([{ "role": "user", "content": "Crash!" }]);
    json!({ "model": MODEL, "messages": messages, "max_tokens": 9, "stream": is_streamed })
}

fn is_harmful(request: &Received) -> bool {
    request.body.to_string().contains("Crash!")
}

/// Whether the libraries of OpenAI and Anthropic repeat the request: `_should_retry` in their `_base_client.py`.
fn is_retried(reply: &Reply) -> bool {
    match reply.headers.get("x-should-retry") {
        Some(value) => value == "true",
        None => matches!(reply.status.as_u16(), 408 | 409 | 429 | 500..),
    }
}

#[tokio::test]
async fn a_client_repeats_a_refused_request_but_not_one_that_makes_engines_fail() {
    for (engine_status, status) in [
        (StatusCode::INTERNAL_SERVER_ERROR, StatusCode::BAD_GATEWAY),
        (StatusCode::SERVICE_UNAVAILABLE, StatusCode::SERVICE_UNAVAILABLE),
    ] {
        let answer = move |request: Received| {
            std::future::ready(if is_harmful(&request) { engine_status.into_response() } else { yes() })
        };
        let is_refused = status == StatusCode::SERVICE_UNAVAILABLE;
        let settings = if is_refused { "wait_limit_s = 1" } else { "" };
        let engines = RawEngines::start(4, settings, plain, answer).await;
        for path in PATHS {
            for is_streamed in [false, true] {
                let reply = engines.gateway.ask(path, &harmful_question(path, is_streamed)).await;
                assert_eq!(
                    (reply.status, is_retried(&reply)),
                    (status, is_refused),
                    "{path}: {}",
                    reply.text
                );
                assert_eq!(reply.headers.contains_key("retry-after"), is_refused, "{path}");
            }
        }
    }
}

#[tokio::test]
async fn a_client_does_not_repeat_a_request_that_has_crashed_both_engines() {
    // After a single crash, the request is no more suspect than the others on that engine.
    for (engine_count, should_retry) in [(1, true), (2, false)] {
        let crashed_engines = Arc::new(Mutex::new(BTreeSet::new()));
        let answer = move |request: Received| {
            let mut crashed_engines = crashed_engines.lock();
            if is_harmful(&request) {
                crashed_engines.insert(request.engine);
            }
            std::future::ready(if crashed_engines.contains(&request.engine) {
                error_event(500)
            } else {
                yes()
            })
        };
        let engines = RawEngines::start(engine_count, "wait_limit_s = 3", plain, answer).await;
        let reply = engines.gateway.ask(PATHS[0], &harmful_question(PATHS[0], true)).await;
        assert!(reply.status.is_server_error(), "{}", reply.text);
        assert_eq!(is_retried(&reply), should_retry, "{}", reply.text);
    }
}

#[tokio::test]
async fn a_stream_that_has_begun_ends_with_the_code_that_stops_codex() {
    let (has_begun, receiver) = watch::channel(false);
    let answer = move |request: Received| {
        let mut receiver = receiver.clone();
        async move {
            if !is_harmful(&request) {
                return yes();
            }
            receiver.wait_for(|has_begun| *has_begun).await.expect("the test runs");
            error_event(500)
        }
    };
    let engines = RawEngines::start(1, "", plain, answer).await;
    let request = engines.gateway.client.post(format!("{}{}", engines.gateway.address, PATHS[1]));
    // The status arrives with the first ping.
    let response = request.json(&harmful_question(PATHS[1], true)).send().await.expect("the gateway answers");
    has_begun.send_replace(true);
    let text = response.text().await.expect("a complete answer");
    assert!(text.contains("\"invalid_prompt\""), "{text}");
}
