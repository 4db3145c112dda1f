//! Unusual histories, choices of tools, and the files of models.
//!
//! `tests/agents` has real templates and a real engine.

use axum::http::StatusCode;
use serde_json::{Value, json};

use crate::scripted::{MODEL, ScriptedEngine};
use crate::{CALL, Fixture, PATHS, WITH_NODES, sessions};

#[tokio::test]
async fn an_engine_receives_media_reasoning_and_schemas() {
    let fixture = Fixture::start(1, |_: &str| Ok("A cat.".into())).await;
    let thinking = |text: &str| json!({ "type": "thinking", "thinking": text, "signature": "" });
    let call = |id: &str| json!({ "type": "tool_use", "id": id, "name": "look", "input": {} });
    let result =
        |id: &str, content: Value| json!({ "type": "tool_result", "tool_use_id": id, "content": content });
    let image =
        json!({ "type": "image", "source": { "type": "base64", "media_type": "image/png", "data": "AAAA" } });
    let schema = json!({ "type": "object", "properties": { "zoom": { "default": 1.5 }, "angle": {} } });
    let body = json!({
        "model": MODEL, "max_tokens": 9, "tools": [{ "name": "look", "input_schema": schema }],
        "tool_choice": { "type": "auto", "disable_parallel_tool_use": true },
        "messages": [
            { "role": "user", "content": "Look twice." },
            { "role": "system", "content": "Be brief." },
            { "role": "assistant", "content": [thinking("One."), call("a"), thinking("Two."), call("b")] },
            { "role": "user", "content": [result("a", "Dark.".into()), result("b", json!([image]))] },
        ],
    });
    let reply = fixture.ask("/v1/messages", &body).await;
    assert!(reply.text.contains("A cat."), "{}", reply.text);
    let sent = fixture.engines[0].requests().remove(0).body;
    assert_eq!(sent["messages"][1], json!({ "role": "user", "content": "Be brief." }));
    assert_eq!(sent["messages"][2]["reasoning_content"], "One.Two.");
    assert_eq!(sent["messages"][4]["content"][0]["type"], "image_url");
    assert_eq!(sent["tools"][0]["function"]["parameters"].to_string(), schema.to_string());
    assert_eq!(sent["parallel_tool_calls"], false);
}

fn user(content: impl Into<Value>) -> Value {
    json!({ "role": "user", "content": content.into() })
}

#[tokio::test]
async fn a_history_is_rendered_completely_or_refused() {
    let fixture = Fixture::start(1, |_: &str| Ok("Yes.".into())).await;
    let call = |id: &str| json!({ "type": "function_call", "call_id": id, "name": id });
    let result =
        |id: &str| json!({ "type": "function_call_output", "call_id": id, "output": id.to_uppercase() });
    let system = |text: &str| json!({ "role": "system", "content": text });
    let assistant = |content: Value| json!({ "role": "assistant", "content": content });
    let tool_use = assistant(json!([{ "type": "tool_use", "id": "a", "name": "a", "input": {} }]));
    let shell = json!({ "type": "local_shell_call", "call_id": "a", "action": { "command": ["ls"] } });
    let old_call = json!({ "role": "assistant", "function_call": { "name": "a", "arguments": "{}" } });
    let old_result = json!({ "role": "function", "name": "a", "content": "A" });
    for (path, history, status, parts) in [
        (2, vec![tool_use, user("Next.")], 400, &["invalid_request_error", "`a` has no result"][..]),
        (1, vec![call("a"), call("b"), result("a")], 400, &["`b` has no result"]),
        (1, vec![call("a"), result("a"), call("a")], 400, &["`a` has no result"]),
        (0, vec![old_result.clone()], 400, &["`a` has no call"]),
        (
            1,
            vec![call("a"), call("b"), result("b"), result("a"), result("a")],
            200,
            &["\nA\n", "\nA\n", "\nB\n"],
        ),
        (
            1,
            vec![call("a"), result("a"), system("1"), system("2")],
            200,
            &["\nA\n\n1\n\n2\n</tool_response>"],
        ),
        (1, vec![shell, result("a")], 200, &["Go.", "local_shell", "ls", "\nA\n"]),
        (0, vec![old_call, old_result], 200, &["Go.", "<tool_call>", "\nA\n"]),
    ] {
        let mut body = json!({ "model": MODEL });
        body[if path == 1 { "input" } else { "messages" }] = [vec![user("Go.")], history].concat().into();
        let reply = fixture.ask(PATHS[path], &body).await;
        assert_eq!(reply.status.as_u16(), status, "{body}: {}", reply.text);
        let text = if status == 200 { fixture.last().prompt } else { reply.text };
        let rest = parts.iter().try_fold(text.as_str(), |rest, part| Some(rest.split_once(part)?.1));
        assert!(rest.is_some(), "{parts:?} in {text}");
    }
    let body = json!({ "model": MODEL, "messages": [user("Go."), assistant("It is (".into())] });
    for (path, end) in [(PATHS[2], "assistant\nIt is ("), (PATHS[0], "assistant\n")] {
        assert!(fixture.ask(path, &body).await.text.contains("Yes."));
        assert!(fixture.last().prompt.ends_with(end), "{}", fixture.last().prompt);
    }
    for (path, history, field) in [(PATHS[0], "messages", "functions"), (PATHS[1], "input", "conversation")] {
        let body = json!({ "model": MODEL, history: [user("Go.")], field: [{}] });
        assert!(fixture.ask(path, &body).await.text.contains(&format!("`{field}` is not supported")));
    }
}

#[tokio::test]
async fn the_prediction_falls_back_to_the_engine_and_never_changes_a_prompt() {
    let template = include_str!("scripted/chat_template.jinja");
    for (file, content) in [
        ("", ""),
        ("chat_template.jinja", &template.replace("<|im_end|>", "...")[..]),
        ("tokenizer.json", ""),
    ] {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let (engine, port) = ScriptedEngine::start(folder.path(), 0, |_: &str| Ok("Yes.".into())).await;
        if !file.is_empty() {
            std::fs::write(folder.path().join(file), content).expect("the folder is writable");
        }
        let fixture =
            Fixture::serve(folder, vec![engine], vec![format!("one=http://127.0.0.1:{port}")], WITH_NODES)
                .await;
        assert_eq!(
            fixture.gateway().fleet.model(MODEL).expect("the model is served").files.is_some(),
            file.is_empty()
        );
        // The message is longer than the `truncation` in the tokenizer's file.
        let text = "a".repeat(900);
        let body = json!({ "model": MODEL, "messages": [user(&text[..])], "cache_control": {} });
        assert!(fixture.ask(PATHS[2], &body).await.text.contains("Yes."));
        let request = fixture.last();
        assert!(request.prompt.contains(&text));
        assert_eq!(
            sessions::payloads(&request.body, "kv.retain")[0]["token_end"],
            request.tokens.len(),
            "{file}"
        );
        assert_eq!(
            fixture.ask("/v1/messages/count_tokens", &body).await.json()["input_tokens"],
            request.tokens.len()
        );
    }
}

#[tokio::test]
async fn without_rewrites_the_engine_receives_the_messages_of_the_client() {
    let call = json!({ "id": "a", "type": "function", "function": { "name": "a", "arguments": "{" } });
    let messages = json!([
        { "role": "developer", "content": "x-anthropic-billing-header: a=1;" },
        { "role": "user", "content": "One.", "name": "ann" },
        { "role": "assistant", "content": "" },
        { "role": "assistant", "content": null, "tool_calls": [call] },
        { "role": "system", "content": [{ "type": "text", "text": "A" }, { "type": "text", "text": "B" }] },
    ]);
    let fixture = Fixture::start_with(1, "no_rewrites = true", |_: &str| Ok("Yes.".into())).await;
    fixture.ask(PATHS[0], &json!({ "model": MODEL, "messages": messages })).await;
    assert_eq!(fixture.last().body["messages"], messages);
}

#[tokio::test]
async fn incomplete_arguments_reach_the_model() {
    let fixture = Fixture::start(1, |_: &str| Ok("Yes.".into())).await;
    for (arguments, shown) in
        [("", "\"arguments\": {}"), ("{\"path\":\"/a\"", "\"arguments\": {\"INVALID_JSON\"")]
    {
        let call = json!({ "type": "function_call", "call_id": "1", "name": "a", "arguments": arguments });
        let result = json!({ "type": "function_call_output", "call_id": "1", "output": "Invalid." });
        let reply =
            fixture.ask(PATHS[1], &json!({ "model": MODEL, "input": [user("Go."), call, result] })).await;
        assert_eq!(reply.status.as_u16(), 200, "{}", reply.text);
        assert!(fixture.last().prompt.contains(shown), "{}", fixture.last().prompt);
    }
}

#[tokio::test]
async fn the_input_of_a_call_in_messages_is_an_object() {
    let fixture = Fixture::start(1, |prompt: &str| {
        let arguments = prompt.split('~').nth(1).expect("the user has sent arguments");
        Ok(format!("<tool_call>\n{{\"name\": \"a\", \"arguments\": {arguments}}}\n</tool_call>"))
    })
    .await;
    for (arguments, input) in [
        ("null", json!({})),
        (r#""{\"a\":1}""#, json!({ "a": 1 })),
        ("[1]", json!({ "INVALID_JSON": "[1]" })),
        ("{a}", json!({ "INVALID_JSON": "{a}" })),
    ] {
        let mut body = json!({ "model": MODEL, "messages": [user(format!("~{arguments}~"))] });
        assert_eq!(fixture.ask(PATHS[2], &body).await.json()["content"][0]["input"], input);
        body["stream"] = true.into();
        let events = fixture.ask(PATHS[2], &body).await.events().into_iter();
        let streamed: String =
            events.filter_map(|event| event["delta"]["partial_json"].as_str().map(str::to_owned)).collect();
        // Arguments that begin like an object are sent as they arrive.
        assert_eq!(
            streamed,
            if arguments.starts_with('{') { arguments.to_owned() } else { input.to_string() }
        );
    }
}

#[tokio::test]
async fn choices_of_tools_reach_the_engine() {
    let fixture = Fixture::start(1, |_: &str| Ok(CALL.into())).await;
    let tool = |name: &str| json!({ "type": "function", "name": name, "strict": true });
    let tools = json!([tool("Bash"), { "type": "namespace", "name": "files", "tools": [tool("read")] }]);
    let allowed = json!({ "mode": "required", "tools": [{ "function": { "name": "read" } }] });
    for (choice, expected, count) in [
        (tool("read"), json!({ "type": "function", "function": { "name": "files__read" } }), 2),
        (json!({ "type": "allowed_tools", "mode": "auto", "tools": [tool("read")] }), "auto".into(), 1),
        (json!({ "type": "allowed_tools", "allowed_tools": allowed }), "required".into(), 1),
        ("none".into(), "none".into(), 2),
    ] {
        let body = json!({ "model": MODEL, "input": "Go.", "tools": tools, "tool_choice": choice, "parallel_tool_calls": false });
        fixture.ask(PATHS[1], &body).await;
        let sent = fixture.last().body;
        assert_eq!((&sent["tool_choice"], &sent["parallel_tool_calls"]), (&expected, &false.into()));
        assert_eq!(sent["tools"][count - 1]["function"], json!({ "name": "files__read", "strict": true }));
    }
}

#[tokio::test]
async fn additional_tools_join_or_replace_the_declared_ones() {
    let fixture = Fixture::start(1, |_: &str| Ok("Yes.".into())).await;
    let tool = |name: &str, text: &str| json!({ "type": "function", "name": name, "description": text });
    let added = json!({ "type": "additional_tools", "role": "developer", "tools": [tool("b", "B"), tool("a", "New")] });
    let body = json!({ "model": MODEL, "tools": [tool("a", "Old")], "input": [added, user("Go.")] });
    fixture.ask(PATHS[1], &body).await;
    let sent = fixture.last().body;
    assert_eq!(sent["messages"], json!([user("Go.")]));
    assert_eq!(sent["tools"][0]["function"], json!({ "name": "a", "description": "New" }));
    assert_eq!(sent["tools"][1]["function"], json!({ "name": "b", "description": "B" }));
}

#[tokio::test]
async fn reordered_keys_and_new_instructions_in_a_chain_of_responses_are_reported() {
    let fixture = Fixture::start(1, |_: &str| Ok("Yes.".into())).await;
    let mut previous = Value::Null;
    for (input, instructions, [first, second], changed) in [
        (Some("One."), "A", ["x", "y"], None),
        (None, "A", ["x", "y"], None),
        (Some("Two."), "B", ["x", "y"], Some("instructions")),
        (Some("Three."), "B", ["y", "x"], Some("tools")),
    ] {
        let tool = json!({ "type": "function", "name": "a", "parameters": { "properties": { first: {}, second: {} } } });
        let body = json!({
            "model": MODEL, "input": input, "instructions": instructions, "tools": [tool], "previous_response_id": previous,
        });
        let reply = fixture.ask(PATHS[1], &body).await;
        assert_eq!((reply.status.as_u16(), reply.changed.as_deref()), (200, changed), "{}", reply.text);
        previous = reply.json()["id"].clone();
    }
}

#[tokio::test]
async fn histories_of_other_models_are_accepted() {
    let fixture = Fixture::start(1, |_: &str| Ok("Yes.".into())).await;
    let content = json!([
        { "type": "thinking", "thinking": "Hm.", "signature": "EqQBCkYIBxgCKkA=" },
        { "type": "redacted_thinking", "data": "EmwKAhgBEgy3va3pzix=" },
        { "type": "tool_use", "id": "toolu_01", "name": "gone", "input": { "a": 1 } },
    ]);
    // The tool of the call does not exist any more.
    let messages = json!([
        { "role": "user", "content": "One?" }, { "role": "assistant", "content": content },
        { "role": "user", "content": [{ "type": "tool_result", "tool_use_id": "toolu_01" }] },
    ]);
    let body = json!({ "model": MODEL, "max_tokens": 9, "messages": messages });
    let reply = fixture.ask("/v1/messages", &body).await;
    assert_eq!(reply.status, StatusCode::OK, "{}", reply.text);
    let items = json!([
        { "type": "reasoning", "id": "rs_1", "summary": [], "encrypted_content": "gAAAAABo" },
        { "type": "function_call", "call_id": "call_1", "name": "gone", "arguments": "{" },
        { "type": "function_call_output", "call_id": "call_1", "output": "Invalid." },
        { "role": "user", "content": "Two?" },
    ]);
    let reply = fixture.ask("/v1/responses", &json!({ "model": MODEL, "input": items })).await;
    assert_eq!(reply.status, StatusCode::OK, "{}", reply.text);
}
