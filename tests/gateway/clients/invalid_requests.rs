//! Tests of invalid requests, which get an error in the client's protocol.

use super::*;

#[tokio::test]
async fn invalid_requests_get_an_error_in_the_protocol_of_the_client() {
    let fixture = Fixture::start(1, |_: &str| Ok("Yes.".into())).await;
    let deep = "[".repeat(100_000);
    let message = json!([{ "role": "user", "content": "Well?" }]);
    for (path, body, status) in [
        (PATHS[0], "{".to_owned(), 400),
        (PATHS[1], deep, 400),
        (PATHS[2], json!({ "model": "other", "messages": message }).to_string(), 404),
        (PATHS[0], json!({ "model": "other", "messages": message }).to_string(), 404),
        (PATHS[2], json!({ "model": MODEL, "messages": [] }).to_string(), 400),
        (PATHS[2], json!({ "model": MODEL, "messages": [{ "role": "user", "content": 5 }] }).to_string(), 400),
        (PATHS[2], json!({ "model": MODEL, "messages": message, "max_tokens": -5 }).to_string(), 400),
        (PATHS[0], format!("{{\"x\": [{}0]}}", "[0],".repeat(1_000_000)), 413),
        (PATHS[1], json!({ "model": MODEL, "input": "a".repeat(9 << 20) }).to_string(), 400),
        (PATHS[1], json!({ "model": MODEL, "input": "x", "previous_response_id": "resp_0" }).to_string(), 404),
        (PATHS[0], json!({ "model": MODEL, "messages": message, "tool_choice": "required" }).to_string(), 400),
        (PATHS[0], json!({ "model": MODEL, "messages": [{ "role": "robot", "content": "x" }] }).to_string(), 400),
        (PATHS[2], json!({ "model": MODEL, "messages": message, "tools": [{ "type": "web_search_1", "name": "w" }] })
            .to_string(), 400),
    ] {
        let reply = fixture.post(path, body, &[]).await;
        let error = reply.json();
        assert_eq!(reply.status.as_u16(), status, "{path}: {error}");
        assert!(error["error"]["message"].as_str().is_some_and(|text| text.len() > 10), "{error}");
        assert_eq!(error["type"] == "error", path == PATHS[2], "{error}");
    }
    assert_eq!(fixture.post(PATHS[0], vec![0xff; 100], &[]).await.status, StatusCode::BAD_REQUEST);
    assert_eq!(fixture.post(PATHS[0], vec![b' '; 65 << 20], &[]).await.status, StatusCode::PAYLOAD_TOO_LARGE);
    let reply = fixture.post(PATHS[1], zstd_bomb(), &[("content-encoding", "zstd")]).await;
    assert_eq!(reply.status, StatusCode::PAYLOAD_TOO_LARGE, "{}", reply.text);
}

#[tokio::test]
async fn long_arguments_are_refused_before_they_are_parsed() {
    let fixture = Fixture::start(1, call_twice).await;
    let function = json!({ "name": "Bash", "arguments": format!("[{}0]", "0,".repeat(3 << 20)) });
    let calls = ["a", "b"].map(|id| json!({ "id": id, "type": "function", "function": function }));
    let messages = json!([{ "role": "user", "content": "Go." }, { "role": "assistant", "tool_calls": calls },
        { "role": "tool", "tool_call_id": "a", "content": "ok" }, { "role": "tool", "tool_call_id": "b", "content": "ok" }]);
    let reply = fixture.ask(PATHS[0], &json!({ "model": MODEL, "messages": messages })).await;
    assert_eq!(reply.status, StatusCode::PAYLOAD_TOO_LARGE);
    assert!(reply.text.contains("the tool call arguments"), "{}", reply.text);
}

#[tokio::test]
async fn unknown_paths_methods_and_encodings_get_an_error_in_the_protocol_of_the_client() {
    let fixture = Fixture::start(1, call_twice).await;
    for (path, header, status, is_messages) in [
        ("/v1/moderations", ("accept", "*/*"), 404, false),
        ("/v1/messages/batches", ("accept", "*/*"), 404, true),
        ("/v1/models", ("anthropic-version", "2023-06-01"), 405, true),
        (PATHS[0], ("content-encoding", "compress"), 415, false),
    ] {
        let reply = fixture.post(path, "{}", &[header]).await;
        let error = reply.json();
        assert_eq!((reply.status.as_u16(), error["type"] == "error"), (status, is_messages), "{error}");
        assert!(error["error"]["message"].is_string(), "{error}");
    }
}
