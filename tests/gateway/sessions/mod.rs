//! Tests of sessions: stable prefixes, also across gateways, and the effects of hints.

mod demotion;
mod erasure;
mod next_turn;
mod prefixes;

use super::*;

const SESSION: (&str, &str) = ("x-claude-code-session-id", "s");

fn yes(_: &str) -> Result<String, StatusCode> {
    Ok("Yes.".into())
}

/// Returns a request with instructions, after which the user and the model alternate.
fn chat(texts: &[&str]) -> Value {
    let roles = ["system"].into_iter().chain(["user", "assistant"].into_iter().cycle());
    let messages = roles.zip(texts).map(|(role, text)| json!({ "role": role, "content": text }));
    json!({ "model": MODEL, "messages": messages.collect::<Vec<_>>() })
}

/// Returns the payloads of one kind of action in an engine's request.
pub(super) fn payloads(body: &Value, kind: &str) -> Vec<Value> {
    let actions = body["kv_transfer_params"]["kv_hints"]["actions"].as_array().into_iter().flatten();
    actions.filter(|action| action["action_type"] == kind).map(|action| action["payload"].clone()).collect()
}

impl Fixture {
    /// Sends a request to a gateway with one engine. Returns the answer, and the request that the engine received.
    async fn exchange(
        &self,
        path: &str,
        body: &Value,
        headers: &[(&'static str, &str)],
    ) -> (Value, scripted::ScriptedRequest) {
        let before = self.engines[0].requests().len();
        let reply = self.post(path, body.to_string(), headers).await;
        assert_eq!((reply.status, &reply.changed), (StatusCode::OK, &None), "{}", reply.text);
        (reply.json(), self.engines[0].requests().swap_remove(before))
    }

    async fn actions(&self, body: &Value, headers: &[(&'static str, &str)], kind: &str) -> Vec<Value> {
        payloads(&self.exchange(PATHS[0], body, headers).await.1.body, kind)
    }
}

/// Returns the number of tokens in complete messages with these roles and texts.
fn tokens_of(messages: &[(&str, &str)]) -> u64 {
    messages.iter().map(|(role, text)| (role.len() + text.len() + 4) as u64).sum()
}

fn call(tool: &str, arguments: &str) -> String {
    format!("<tool_call>\n{{\"name\": \"{tool}\", \"arguments\": {arguments}}}\n</tool_call>")
}

/// Returns the first request of an agent in the protocol of a path.
fn agent_request(path: &str, tools: &[&str]) -> Value {
    let tool = |name: &&str| match path {
        "/v1/messages" => json!({ "name": name, "input_schema": {} }),
        "/v1/responses" => json!({ "type": "function", "name": name, "parameters": {} }),
        _ => json!({ "type": "function", "function": { "name": name, "parameters": {} } }),
    };
    let mut body = json!({ "model": MODEL, "tools": tools.iter().map(tool).collect::<Vec<_>>() });
    body[if path == PATHS[1] { "input" } else { "messages" }] = json!([{ "role": "user", "content": "Go." }]);
    body
}

/// Appends an answer with one call and its result, as a client does that writes arguments anew.
fn append_result(path: &str, body: &mut Value, answer: &Value) {
    let rewrite = |arguments: &mut Value| {
        let parsed: Value = serde_json::from_str(arguments.as_str().expect("a string")).expect("JSON");
        *arguments = parsed.to_string().into();
    };
    let (field, items) = match path {
        "/v1/messages" => {
            let result =
                json!({ "type": "tool_result", "tool_use_id": answer["content"][0]["id"], "content": "ok" });
            let call = json!({ "role": "assistant", "content": answer["content"] });
            ("messages", [call, json!({ "role": "user", "content": [result] })])
        }
        "/v1/responses" => {
            let mut call = answer["output"][0].clone();
            rewrite(&mut call["arguments"]);
            let result =
                json!({ "type": "function_call_output", "call_id": call["call_id"], "output": "ok" });
            ("input", [call, result])
        }
        _ => {
            let mut call = answer["choices"][0]["message"].clone();
            rewrite(&mut call["tool_calls"][0]["function"]["arguments"]);
            let result =
                json!({ "role": "tool", "tool_call_id": call["tool_calls"][0]["id"], "content": "ok" });
            ("messages", [call, result])
        }
    };
    body[field].as_array_mut().expect("a list").extend(items);
}

#[tokio::test]
async fn another_gateway_restores_the_order_of_tools() {
    let answer = |_: &str| Ok(call("b", r#"{"path": "/a", "lines": [1, 2]}"#));
    let gateways = [Fixture::start(1, answer).await, Fixture::start(1, answer).await];
    for path in PATHS {
        let (mut body, mut expected) = (agent_request(path, &["b", "c", "a"]), String::new());
        for gateway in [0, 0, 1, 0, 1] {
            let (reply, request) = gateways[gateway].exchange(path, &body, &[(SESSION.0, path)]).await;
            assert!(request.prompt.starts_with(&expected), "{path}\n{expected}\n---\n{}", request.prompt);
            expected = format!("{}{}", request.prompt, answer(&request.prompt).expect("an answer"));
            assert!(!request.body.to_string().contains("_hearth_"), "the engine receives its own ids");
            append_result(path, &mut body, &reply);
            body["tools"].as_array_mut().expect("a list").rotate_left(1);
        }
    }
}

#[tokio::test]
async fn instructions_in_the_same_text_as_the_attribution_reach_the_model() {
    let fixture = Fixture::start(1, yes).await;
    let body = chat(&["x-anthropic-billing-header: cch=1;\nYou are careful.", "Well?"]);
    let (_, request) = fixture.exchange(PATHS[0], &body, &[]).await;
    assert!(request.prompt.starts_with("<|im_start|>system\nYou are careful."), "{}", request.prompt);
}

/// Returns the start, the end and the seconds of each retained range of a request.
fn retained(body: &Value) -> Vec<(u64, Option<u64>, u64)> {
    let range = |payload: &Value| {
        let number = |name: &str| payload[name].as_u64();
        (
            number("token_start").expect("a start"),
            number("token_end"),
            number("duration_ms").expect("a duration").div_ceil(1_000),
        )
    };
    payloads(body, "kv.retain").iter().map(range).collect()
}

#[tokio::test]
async fn one_session_name_does_not_bypass_the_budget_of_the_tenant() {
    let keys = tempfile::tempdir().expect("a temporary folder");
    let one = Fixture::write_keys(keys.path(), "one", "key");
    let settings = format!("{WITH_NODES}[tenants.one]\nkeys = {one:?}\nretained_tokens = 1200");
    let fixture = Fixture::start_with(1, &settings, yes).await;
    let (a, b) = ("a".repeat(800), "b".repeat(800));
    for (texts, is_retained) in [(&[&*a, "1"][..], true), (&[&*a, "1", "Yes.", "2"], true), (&[&*b], false)] {
        let mut body = chat(texts);
        body["nvext"] = json!({ "cache_control": { "type": "ephemeral", "ttl": "24h" } });
        assert_eq!(
            fixture.actions(&body, &[SESSION, ("x-api-key", "key")], "kv.retain").await.is_empty(),
            !is_retained
        );
    }
}

#[tokio::test]
async fn the_markers_of_every_api_retain_the_prompt_unless_retention_is_off() {
    let off = Fixture::start_with(1, &format!("{WITH_NODES}retained_percent = 0"), yes).await;
    let fixture = Fixture::start_with(1, WITH_NODES, yes).await;
    let range = json!([{ "token_start": 0, "priority": 80, "duration_ms": 5_000 }]);
    let marker = json!({ "type": "ephemeral", "ttl": "90s" });
    let message =
        |name: &str| json!([{ "role": "user", "content": [{ "type": "text", "text": name, name: marker }] }]);
    for (index, (field, value, seconds)) in [
        ("cache_control", marker.clone(), 90),
        ("messages", message("cache_control"), 90),
        ("messages", message("prompt_cache_breakpoint"), 90),
        ("nvext", json!({ "cache_control": marker }), 90),
        ("nvext", json!({ "session_control": { "timeout": 7 } }), 7),
        ("prompt_cache_retention", "24h".into(), 86_400),
        ("prompt_cache_options", json!({ "ttl": "30m" }), 1_800),
        ("kv_cache_retention_config", json!({ "token_range_retention_configs": range }), 5),
    ]
    .into_iter()
    .enumerate()
    {
        let mut body =
            json!({ "model": MODEL, "messages": [{ "role": "user", "content": index.to_string() }] });
        body[field] = value;
        let (answer, request) = fixture.exchange(PATHS[0], &body, &[]).await;
        assert_eq!(retained(&request.body), [(0, Some(request.tokens.len() as u64), seconds)], "{body}");
        let written = &answer["usage"]["prompt_tokens_details"]["cache_write_tokens"];
        assert_eq!(*written, request.tokens.len() - request.cached);
        assert!(off.actions(&body, &[], "kv.retain").await.is_empty());
    }
}

#[tokio::test]
async fn a_marker_within_a_message_retains_only_the_parts_before_it() {
    let fixture = Fixture::start_with(1, WITH_NODES, yes).await;
    for (path, field) in PATHS.into_iter().zip(["messages", "input", "messages"]) {
        let document = json!({ "type": "text", "text": "d".repeat(500), "cache_control": { "ttl": "1.5h" } });
        let content = json!([document, { "type": "text", "text": path.repeat(100) }]);
        let (_, request) = fixture
            .exchange(path, &json!({ "model": MODEL, field: [{ "role": "user", "content": content }] }), &[])
            .await;
        assert_eq!(
            retained(&request.body),
            [(0, Some(tokens_of(&[("user", "")]) - 2 + 500), 5_400)],
            "{path}"
        );
    }
}

#[tokio::test]
async fn the_instructions_of_an_agent_have_their_longest_retention_and_its_conversation_has_none() {
    let fixture = Fixture::start_with(1, WITH_NODES, yes).await;
    let mut body = agent_request(PATHS[2], &["a"]);
    let text = |letter: &str| json!({ "type": "text", "text": letter.repeat(1_000) });
    (body["system"], body["messages"][0]["content"]) = (json!([text("s")]), json!([text("u")]));
    for (is_marked, instructions_s) in [(false, 600), (true, 3_600)] {
        body["system"][0]["cache_control"] = is_marked.then(|| json!({ "ttl": "1h" })).into();
        let (_, request) = fixture.exchange(PATHS[2], &body, &[]).await;
        let instructions = request.tokens.len() as u64 - 1_000;
        let [(0, Some(end), first_s)] = retained(&request.body)[..] else {
            panic!("{:?}", retained(&request.body))
        };
        assert!(
            (instructions - 30..instructions).contains(&end) && first_s == instructions_s,
            "{end}, {first_s}"
        );
    }
}

#[tokio::test]
async fn a_summary_or_a_minimal_last_request_demotes_the_earlier_conversation() {
    let fixture = Fixture::start_with(1, WITH_NODES, yes).await;
    for header in ["x-claude-code-context-compacted", "x-dynamo-session-final"] {
        let session = (SESSION.0, header);
        let first = fixture.actions(&chat(&["You help.", "Long."]), &[session], "kv.demote").await;
        assert!(first[0]["token_start"].as_u64() >= Some(tokens_of(&[("system", "You help.")])));
        let next = chat(&["You help.", "Short."]);
        let demoted = fixture.actions(&next, &[session, (header, "true")], "kv.demote").await;
        assert!(demoted.contains(&json!({ "previous": first[0]["request"] })), "{demoted:?}");
    }
}

#[tokio::test]
async fn the_conversation_that_others_inherit_is_not_demoted() {
    let fixture = Fixture::start_with(1, WITH_NODES, yes).await;
    let main = fixture.actions(&chat(&["You help.", "Look."]), &[SESSION], "kv.demote").await;
    let inherited = tokens_of(&[("system", "You help."), ("user", "Look."), ("assistant", "Yes.")]);
    let fork = |text| chat(&["You help.", "Look.", "Yes.", text]);
    let auxiliary = [SESSION, ("x-claude-code-request-class", "auxiliary")];
    assert_eq!(fixture.actions(&fork("Title?"), &auxiliary, "kv.demote").await[0]["token_start"], inherited);

    let (_, subagent) =
        fixture.exchange(PATHS[0], &fork("Search."), &[SESSION, ("x-claude-code-agent-id", "a")]).await;
    assert_eq!(payloads(&subagent.body, "kv.demote")[0]["token_start"], inherited);
    let (_, next) = fixture.exchange(PATHS[0], &fork("Go on."), &[SESSION]).await;
    assert_eq!(payloads(&next.body, "kv.demote")[0]["previous"], main[0]["request"]);
}

#[tokio::test]
async fn the_urgency_reaches_the_store_although_the_engine_has_no_priorities() {
    let fixture = Fixture::start_with(1, WITH_NODES, yes).await;
    for (header, value, urgency) in [
        ("x-dynamo-request-priority", "2", Some("urgent")),
        ("x-dynamo-request-strict-priority", "1", Some("urgent")),
        ("x-dynamo-request-priority", "-2", Some("background")),
        ("x-claude-code-request-class", "main", None),
    ] {
        let loads = fixture.actions(&chat(&["You help.", "Well?"]), &[(header, value)], "hearth.load").await;
        assert_eq!(loads.first().and_then(|load| load["urgency"].as_str()), urgency);
    }
}

#[tokio::test]
async fn a_request_reaches_the_engine_that_it_asks_for() {
    let fixture = Fixture::start(3, yes).await;
    for (index, engine) in fixture.engines.iter().enumerate() {
        let name = format!("engine-{index}");
        for (nvext, header) in [
            (json!({ "backend_instance_id": name }), ""),
            (json!({ "routing_constraints": { "required_taints": [name] } }), ""),
            (json!({ "routing_constraints": { "preferred_taints": { &name: 0.5 } } }), ""),
            (json!({ "decode_worker_id": 7 }), name.as_str()),
        ] {
            // The session would stay on the previous engine.
            let (mut body, before) = (chat(&["You help.", "Well?"]), engine.requests().len());
            let other = format!("engine-{}", (index + 1) % 3);
            fixture.post(PATHS[0], body.to_string(), &[("x-dynamo-worker-instance-id", &other)]).await;
            body["nvext"] = nvext;
            fixture.post(PATHS[0], body.to_string(), &[("x-dynamo-worker-instance-id", header)]).await;
            assert_eq!(engine.requests().len(), before + 1, "{body}");
        }
    }
}

#[tokio::test]
async fn sampling_parameters_in_nvext_reach_the_engine_but_tokens_do_not() {
    let fixture = Fixture::start(1, yes).await;
    let mut body = chat(&["You help.", "Well?"]);
    body["nvext"] = json!({ "token_data": b"abc", "greed_sampling": true, "max_thinking_tokens": 9 });
    let (_, request) = fixture.exchange(PATHS[0], &body, &[]).await;
    assert!(request.prompt.contains("Well?"), "{}", request.prompt);
    assert_eq!(
        (&request.body["temperature"], &request.body["thinking_token_budget"]),
        (&json!(0), &json!(9))
    );
}

#[tokio::test]
async fn nothing_is_demoted_for_an_unknown_conversation_or_without_nodes() {
    for (settings, class) in [(WITH_NODES, "auxiliary"), ("", "compaction")] {
        let fixture = Fixture::start_with(1, settings, yes).await;
        let body = chat(&["You help.", "Look.", "Yes.", "Title?"]);
        let headers = [SESSION, ("x-claude-code-request-class", class)];
        assert!(fixture.actions(&body, &headers, "kv.demote").await.is_empty(), "{class}");
    }
}
