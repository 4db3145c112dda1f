//! Tests that each turn's prompt continues the previous prompt, and that the gateway reports a changed prefix.

use super::*;

#[tokio::test]
async fn messages_continue_the_prompt_exactly() {
    let fixture = Fixture::start(1, call_twice).await;
    let tool =
        json!({ "name": "Bash", "input_schema": { "type": "object", "properties": { "command": {} } } });
    let mut messages =
        vec![json!({ "role": "user", "content": [{ "type": "text", "text": "List the files." }] })];
    for turn in 0..3 {
        let system = [
            json!({ "type": "text", "text": format!("x-anthropic-billing-header: cch={turn};") }),
            json!({ "type": "text", "text": "You help.", "cache_control": { "type": "ephemeral" } }),
        ];
        let body = json!({
            "model": MODEL, "max_tokens": 1_000, "system": system, "tools": [tool], "messages": messages,
            "metadata": { "user_id": "one" }, "context_management": {},
        });
        let reply = fixture.ask("/v1/messages", &body).await;
        let answer = reply.json();
        assert_eq!((reply.status, reply.changed), (StatusCode::OK, None), "{answer}");
        let content = answer["content"].as_array().expect("blocks").clone();
        messages.push(json!({ "role": "assistant", "content": content }));
        if turn == 2 {
            assert_eq!((&answer["stop_reason"], content.len()), (&json!("end_turn"), 2), "{answer}");
            assert!(
                answer["usage"]["cache_read_input_tokens"].as_u64()
                    > answer["usage"]["input_tokens"].as_u64()
            );
            break;
        }
        assert_eq!(answer["stop_reason"], "tool_use");
        assert_eq!(content[2]["input"], json!({ "command": "ls" }));
        let result = json!({ "type": "tool_result", "tool_use_id": content[2]["id"], "content": "a b" });
        messages.push(json!({ "role": "user", "content": [result] }));
        // Claude Code inserts such reminders, which most templates refuse.
        messages.push(json!({ "role": "system", "content": format!("{} tokens left", 1_000 - turn) }));
    }
    assert_continued(&fixture.engines[0]);
}

#[tokio::test]
async fn responses_continue_by_id_and_with_echoed_items() {
    let fixture = Fixture::start(1, call_twice).await;
    let tools = json!([{ "type": "namespace", "name": "shell", "tools": [
        { "type": "function", "name": "Bash", "parameters": {} },
    ] }, { "type": "web_search" }, { "type": "function", "name": "Bash", "parameters": {} }]);
    let mut input = vec![json!({ "role": "user", "content": [{ "type": "input_text", "text": "List." }] })];
    let mut previous = Value::Null;
    for turn in 0..3 {
        let is_by_id = turn == 1;
        let sent = if is_by_id { input[input.len() - 1..].to_vec() } else { input.clone() };
        let id = if is_by_id { previous.clone() } else { Value::Null };
        let body = json!({
            "model": MODEL, "instructions": "You help.", "input": sent, "tools": tools, "prompt_cache_key": "k",
            "previous_response_id": id,
        });
        let reply = fixture.ask("/v1/responses", &body).await;
        let answer = reply.json();
        assert_eq!((reply.status, &answer["status"]), (StatusCode::OK, &json!("completed")), "{answer}");
        assert_eq!(reply.headers["x-hearth-omitted-tools"], "web_search");
        previous = answer["id"].clone();
        for item in answer["output"].as_array().expect("items") {
            let mut item = item.clone();
            if item["type"] == "reasoning" {
                // Codex returns only the opaque field.
                item.as_object_mut().expect("an object").remove("content");
            }
            input.push(item);
        }
        let last = input[input.len() - 1].clone();
        if last["type"] == "function_call" {
            input
                .push(json!({ "type": "function_call_output", "call_id": last["call_id"], "output": "a b" }));
        }
    }
    assert_continued(&fixture.engines[0]);
}

#[tokio::test]
async fn a_changed_prefix_is_named() {
    let fixture = Fixture::start(1, |_: &str| Ok("Yes.".into())).await;
    let body = |texts: &[&str]| {
        let role = |index| match index {
            0 => "system",
            _ if index % 2 == 1 => "user",
            _ => "assistant",
        };
        let messages =
            texts.iter().enumerate().map(|(index, text)| json!({ "role": role(index), "content": text }));
        json!({ "model": MODEL, "prompt_cache_key": "k", "messages": messages.collect::<Vec<_>>() })
    };
    for (texts, changed) in [
        (&["s", "one", "Yes."][..], None),
        (&["s", "one", "Yes.", "two", "Yes."], None),
        (&["s", "one!", "Yes.", "two", "Yes."], Some("message 1 (user)")),
        (&["summary"], None),
    ] {
        let reply = fixture.ask("/v1/chat/completions", &body(texts)).await;
        assert_eq!(
            (reply.status, reply.changed.as_deref()),
            (StatusCode::OK, changed),
            "{texts:?} {}",
            reply.text
        );
    }
}
