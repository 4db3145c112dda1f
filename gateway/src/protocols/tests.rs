//! The sequences of events that clients check, and the requests that the types of the library would reject.

use std::convert::Infallible;

use axum::response::IntoResponse;
use axum::response::sse::{Event, Sse};
use serde_json::{Value, json};

use super::conversation::ItemContent;
use super::hints::MarkerPosition;
use super::{ApiError, ErrorKind, GenerateRequest, ModelResponse, OutputReader, Protocol, Usage};

/// The chunks of an answer with reasoning, text, and calls of two tools, of which the second one takes free text.
fn output() -> Vec<Value> {
    let call = |index: u32, name: Option<&str>, arguments: &str| {
        let (id, function) =
            (name.map(|name| format!("call_{name}")), json!({ "name": name, "arguments": arguments }));
        json!({ "tool_calls": [{ "index": index, "id": id, "function": function }] })
    };
    let deltas = [
        json!({ "role": "assistant", "reasoning": "Hm" }),
        json!({ "reasoning_content": "m." }),
        json!({ "content": "Lis" }),
        json!({ "content": "ting." }),
        call(0, Some("ls"), "{\"path\""),
        call(0, None, ": \"/\"}"),
        call(1, Some("patch"), "{\"input\": \"+a\"}"),
    ];
    let choices = deltas.map(|delta| json!([{ "delta": delta }])).into_iter();
    let choices = choices.chain([json!([{ "delta": {}, "finish_reason": "tool_calls" }])]);
    let usage = json!({ "choices": [], "usage": { "prompt_tokens": 10 } });
    choices.map(|choices| json!({ "choices": choices })).chain([usage]).collect()
}

fn parse(protocol: Protocol, body: Value) -> Result<GenerateRequest, ApiError> {
    GenerateRequest::parse(protocol, body, &[])
}

/// Returns the data of all events of an answer, as a client receives them. With `failure`, the engine fails after the text.
async fn encode(protocol: Protocol, mut fields: Value, failure: Option<&ApiError>) -> Vec<Value> {
    (fields["model"], fields["stream"]) = ("m".into(), true.into());
    fields[if protocol == Protocol::Responses { "input" } else { "messages" }] =
        json!([{ "role": "user", "content": "x" }]);
    let mut encoder = parse(protocol, fields).expect("a valid request").encoder();
    let usage = Usage { prompt_tokens: 10, cached_tokens: 4, written_tokens: 5, ..Usage::default() };
    let (mut answer, mut reader) =
        (ModelResponse { usage, ..ModelResponse::new("resp_", "m") }, OutputReader::default());
    let mut events = encoder.start(&answer);
    for mut chunk in output().into_iter().take(if failure.is_some() { 4 } else { usize::MAX }) {
        for event in reader.read(&mut chunk, &mut answer).expect("a short answer") {
            answer.push(&event);
            events.extend(encoder.push(&event, &answer));
        }
        events.extend(encoder.pass_on(chunk, &answer));
    }
    events.extend(match failure {
        None => encoder.finish(&answer),
        Some(error) => encoder.fail(error, &answer),
    });
    let stream = tokio_stream::iter(events.into_iter().map(Ok::<Event, Infallible>));
    let body = axum::body::to_bytes(Sse::new(stream).into_response().into_body(), usize::MAX).await;
    let text = String::from_utf8(body.expect("the events are in memory").to_vec()).expect("events are text");
    let data = text.lines().filter_map(|line| line.strip_prefix("data: "));
    data.map(|data| serde_json::from_str(data).unwrap_or_else(|_| data.into())).collect()
}

fn kinds(events: &[Value]) -> Vec<&str> {
    events.iter().map(|event| event["type"].as_str().unwrap_or_default()).collect()
}

fn tools() -> Value {
    json!([
        { "type": "function", "name": "ls", "parameters": {} },
        { "type": "custom", "name": "patch", "format": { "type": "grammar", "definition": "start: \"+\" /.+/" } },
    ])
}

#[tokio::test]
async fn messages_have_one_open_block_at_a_time() {
    let events = encode(Protocol::Messages, json!({}), None).await;
    let block = ["content_block_start", "content_block_delta", "content_block_delta", "content_block_stop"];
    let mut expected = vec!["message_start"];
    expected.extend(&block[..3]);
    // The signature.
    expected.extend(&block[2..]);
    expected.extend(block);
    expected.extend(block);
    expected.extend([block[0], block[1], block[3], "message_delta", "message_stop"]);
    assert_eq!(kinds(&events), expected);
    let starts = events.iter().filter(|event| event["type"] == "content_block_start");
    assert!(starts.enumerate().all(|(index, event)| event["index"] == index));
    let last = &events[events.len() - 2];
    assert_eq!(last["delta"]["stop_reason"], "tool_use");
    assert_eq!(
        (&last["usage"]["input_tokens"], &last["usage"]["cache_read_input_tokens"]),
        (&json!(1), &json!(4))
    );
}

#[tokio::test]
async fn responses_end_each_item_with_its_whole_content() {
    let events = encode(Protocol::Responses, json!({ "tools": tools(), "temperature": 0.5 }), None).await;
    let added = "response.output_item.added";
    let done = "response.output_item.done";
    assert_eq!(
        kinds(&events),
        [
            "response.created",
            "response.in_progress",
            added,
            "response.content_part.added",
            "response.reasoning_text.delta",
            "response.reasoning_text.delta",
            "response.reasoning_text.done",
            "response.content_part.done",
            done,
            added,
            "response.content_part.added",
            "response.output_text.delta",
            "response.output_text.delta",
            "response.output_text.done",
            "response.content_part.done",
            done,
            added,
            "response.function_call_arguments.delta",
            "response.function_call_arguments.delta",
            "response.function_call_arguments.done",
            done,
            added,
            "response.custom_tool_call_input.delta",
            "response.custom_tool_call_input.done",
            done,
            "response.completed",
        ]
    );
    assert!(events.iter().enumerate().all(|(index, event)| event["sequence_number"] == index));
    let response = &events[events.len() - 1]["response"];
    assert_eq!((&response["temperature"], &response["status"]), (&json!(0.5), &json!("completed")));
    let finished: Vec<&Value> =
        events.iter().filter(|event| event["type"] == done).map(|event| &event["item"]).collect();
    assert_eq!(response["output"].as_array().expect("items").iter().collect::<Vec<_>>(), finished);
    assert_eq!(
        (&finished[2]["arguments"], &finished[3]["input"]),
        (&json!("{\"path\": \"/\"}"), &json!("+a"))
    );
}

#[tokio::test]
async fn chat_completions_end_with_the_usage() {
    let tools: Vec<Value> = tools().as_array().expect("a list").clone();
    let nested = |tool: &Value| json!({ "type": tool["type"], tool["type"].as_str().expect("a type"): tool });
    let tools: Vec<Value> = tools.iter().map(nested).collect();
    let events =
        encode(Protocol::Chat, json!({ "tools": tools, "stream_options": { "include_usage": true } }), None)
            .await;
    let deltas: Vec<&Value> = events.iter().map(|event| &event["choices"][0]["delta"]).collect();
    assert_eq!(deltas[0]["role"], "assistant");
    assert_eq!((&deltas[0]["reasoning_content"], &deltas[1]["reasoning"]), (&json!("Hm"), &json!("m.")));
    let calls: Vec<&Value> =
        deltas.iter().map(|delta| &delta["tool_calls"][0]).filter(|call| !call.is_null()).collect();
    assert_eq!((&calls[0]["index"], &calls[0]["id"]), (&json!(0), &json!("call_ls")));
    assert_eq!((&calls[2]["index"], &calls[2]["custom"]["input"]), (&json!(1), &json!("+a")));
    let end = &events[events.len() - 3..];
    assert_eq!(end[0]["choices"][0]["finish_reason"], "tool_calls");
    assert_eq!((&end[1]["choices"], &end[1]["usage"]["prompt_tokens"]), (&json!([]), &json!(10)));
    assert_eq!(end[2], "[DONE]");
}

#[tokio::test]
async fn a_failure_within_an_answer_is_its_last_event() {
    let error = ApiError { message: "the engine failed".into(), kind: ErrorKind::EngineFailed };
    let messages = encode(Protocol::Messages, json!({}), Some(&error)).await;
    let responses = encode(Protocol::Responses, json!({}), Some(&error)).await;
    let chat = encode(Protocol::Chat, json!({}), Some(&error)).await;
    let last = |events: &[Value]| events.last().cloned().expect("an event");
    assert_eq!(
        last(&messages),
        json!({ "type": "error", "error": { "type": "api_error", "message": error.message } })
    );
    assert_eq!(kinds(&responses).last(), Some(&"response.failed"));
    assert_eq!(last(&responses)["response"]["error"]["message"], error.message);
    assert_eq!(last(&responses)["response"]["status"], "failed");
    assert_eq!(last(&chat)["error"]["message"], error.message);
}

fn calls(request: &GenerateRequest) -> Vec<(&str, &str)> {
    let calls = request.conversation.items.iter().filter_map(|item| match &item.content {
        ItemContent::ToolCall(call) => Some((call.name.as_str(), call.arguments.as_str())),
        _ => None,
    });
    calls.collect()
}

#[test]
fn omitted_fields_and_new_kinds_are_accepted() {
    let tool_calls = json!([
        { "function": { "name": "a", "arguments": null } },
        { "function": { "name": "b", "arguments": [] } },
        { "function": { "name": "c", "arguments": "{ \"x\":1" } },
    ]);
    let message = json!({ "role": "assistant", "reasoning": "Hm.", "reasoning_content": "Hm.", "tool_calls": tool_calls });
    let format = json!({ "type": "grammar", "grammar": { "syntax": "new", "definition": "start: /.+/" } });
    let tools = json!([{ "type": "custom", "custom": { "name": "patch", "format": format } }]);
    let request =
        parse(Protocol::Chat, json!({ "model": "m", "messages": [message], "tools": tools })).expect("valid");
    assert_eq!(calls(&request), [("a", "{}"), ("b", "[]"), ("c", "{ \"x\":1")]);
    assert!(request.conversation.tools[0].function["parameters"].to_string().contains("start: /.+/"));

    let input = json!([
        { "type": "function_call", "call_id": "1", "name": "a", "namespace": "n", "status": "failed" },
        { "type": "custom_tool_call", "call_id": "2", "name": "b", "input": "+", "caller": { "type": "new" } },
        { "type": "reasoning", "summary": [{ "type": "new" }], "content": [{ "text": "Hm." }] },
        { "type": "new" },
    ]);
    let request = parse(Protocol::Responses, json!({ "model": "m", "input": input })).expect("valid");
    assert_eq!(calls(&request), [("n__a", "{}"), ("b", "{\"input\":\"+\"}")]);
    assert_eq!(request.conversation.items[2].content, ItemContent::Reasoning("Hm.".into()));

    let content = json!([
        { "type": "thinking", "thinking": "Hm." },
        { "type": "new" },
        { "type": "tool_use", "id": "1", "name": "a", "input": { "z": 1, "b": null, "status": 2 } },
    ]);
    let schema = json!({ "z": null, "status": {}, "b": {} });
    let tools = json!([{ "name": "a", "input_schema": schema, "cache_control": { "ttl": 5 } }]);
    let body =
        json!({ "model": "m", "messages": [{ "role": "assistant", "content": content }], "tools": tools });
    let request = parse(Protocol::Messages, body).expect("valid");
    assert_eq!(request.conversation.items[0].content, ItemContent::Reasoning("Hm.".into()));
    assert_eq!(calls(&request), [("a", "{\"z\":1,\"b\":null,\"status\":2}")]);
    // vLLM's own endpoint appends the missing type too.
    let completed = json!({ "z": null, "status": {}, "b": {}, "type": "object" });
    assert_eq!(request.conversation.tools[0].function["parameters"].to_string(), completed.to_string());
    assert_eq!(request.hints.markers.len(), 1);
}

#[test]
fn the_cache_marker_of_a_dropped_item_ends_with_the_item_before_it() {
    let input = json!([
        { "role": "user", "content": "a" },
        { "type": "web_search_call", "prompt_cache_breakpoint": {} },
        { "role": "user", "content": "b" },
    ]);
    let request = parse(Protocol::Responses, json!({ "model": "m", "input": input })).expect("valid");
    assert_eq!(request.conversation.items.len(), 2);
    assert_eq!(request.hints.markers[0].end, MarkerPosition::Items { item_count: 1, part_count: usize::MAX });
}

#[test]
fn errors_name_the_field_and_the_fix() {
    for (field, value, expected) in [
        ("tools", json!([{ "name": 5 }]), ["`tools.name`", "send a string"]),
        ("tools", json!([{}]), ["`tools`", "missing field `name`"]),
        ("tool_choice", json!({ "type": "all" }), ["`tool_choice.type`", "send one of `auto`"]),
        ("tool_choice", json!({ "type": "tool" }), ["`tool_choice.name`", "missing"]),
        ("messages", json!([{ "role": "robot" }]), ["`role`", "send one of `user`"]),
        ("stream", json!("yes ".repeat(1_000)), ["`stream`", "…; send a boolean"]),
    ] {
        let mut body = json!({ "model": "m", "messages": [{ "role": "user", "content": "x" }] });
        body[field] = value;
        let message = parse(Protocol::Messages, body).expect_err("an invalid request").message;
        assert!(expected.iter().all(|part| message.contains(part)), "{message}");
    }
}
