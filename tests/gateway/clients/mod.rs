//! What clients rely on: fields, stored responses, aliases, full windows, and sessions that survive invalid input.

mod connect;
mod invalid_requests;

use super::*;

fn yes(_: &str) -> Result<String, StatusCode> {
    Ok("Yes.".into())
}

/// Returns a request for any path, with a text and further fields.
fn request(path: &str, text: &str, mut fields: Value) -> Value {
    let (name, prompt) = match path {
        "/v1/completions" => ("prompt", text.into()),
        "/v1/responses" | "/v1/embeddings" => ("input", text.into()),
        _ => ("messages", json!([{ "role": "user", "content": text }])),
    };
    fields[name] = prompt;
    fields.as_object_mut().expect("an object").entry("model").or_insert(MODEL.into());
    fields
}

#[tokio::test]
async fn an_unknown_model_is_reported_before_the_other_problems_of_a_request() {
    let fixture = Fixture::start(1, yes).await;
    for path in PATHS {
        let mut body = request(path, "Well?", json!({ "stream": "no boolean" }));
        assert_eq!(fixture.ask(path, &body).await.status, 400);
        body["model"] = "gpt-5".into();
        let reply = fixture.ask(path, &body).await;
        assert_eq!(reply.status, 404);
        assert!(reply.text.contains("does not exist; use one of scripted"), "{}", reply.text);
    }
}

#[tokio::test]
async fn a_message_has_input_tokens_even_if_its_whole_prompt_is_written_or_cached() {
    let fixture = Fixture::start(1, yes).await;
    let fields = json!({ "max_tokens": 9, "stream": true, "cache_control": { "type": "ephemeral" } });
    for _ in 0..2 {
        let events =
            fixture.ask("/v1/messages", &request("/v1/messages", "Well?", fields.clone())).await.events();
        let usage = &events.iter().rfind(|event| event["type"] == "message_delta").expect("an end")["usage"];
        let counts = ["input_tokens", "cache_read_input_tokens", "cache_creation_input_tokens"]
            .map(|name| usage[name].as_u64().expect("a count"));
        assert!(counts[0] > 0, "{usage}");
        assert_eq!(counts.iter().sum::<u64>(), fixture.last().tokens.len() as u64);
    }
}

#[tokio::test]
async fn fields_are_passed_on_translated_or_refused() {
    let fixture = Fixture::start_with(1, "pass_fields = [\"new_sampler\"]", yes).await;
    let passed = json!({ "structured_outputs": { "choice": ["a"] }, "min_p": 0.123_456_789_012_345_68, "new_sampler": 1 });
    let schema = json!({ "type": "json_schema", "json_schema": { "name": "answer", "schema": {} } });
    for (path, fields, expected) in [
        (0, passed.clone(), passed.clone()),
        (1, passed.clone(), passed.clone()),
        (2, passed.clone(), passed),
        (
            0,
            json!({ "n": 2, "logprobs": true, "unknown": 1 }),
            json!({ "n": 2, "logprobs": true, "unknown": null }),
        ),
        (
            1,
            json!({ "reasoning": { "effort": "none" }, "top_logprobs": 2 }),
            json!({ "reasoning_effort": "none", "logprobs": true }),
        ),
        (
            1,
            json!({ "text": { "format": { "type": "json_schema", "name": "answer", "schema": {} } } }),
            json!({ "response_format": schema }),
        ),
        (
            2,
            json!({ "output_config": { "format": { "type": "json_schema", "schema": {} } } }),
            json!({ "response_format": schema }),
        ),
        (
            2,
            json!({ "thinking": { "type": "enabled", "budget_tokens": 5 }, "max_tokens": 9 }),
            json!({ "thinking_token_budget": 5 }),
        ),
        // The template has no way to turn reasoning off.
        (2, json!({ "thinking": { "type": "disabled" } }), json!({ "reasoning_effort": "low" })),
    ] {
        let reply = fixture.ask(PATHS[path], &request(PATHS[path], "Well?", fields)).await;
        assert_eq!(reply.status, StatusCode::OK, "{}", reply.text);
        let sent = fixture.last().body;
        assert!(
            expected.as_object().expect("an object").iter().all(|(name, value)| sent[name] == *value),
            "{sent}"
        );
    }
    let own = ["/v1/completions", "/v1/embeddings"]
        .into_iter()
        .chain(PATHS)
        .map(|path| (path, "kv_transfer_params", json!({ "a": 1 })));
    for (path, field, value) in own.chain([
        (PATHS[0], "vllm_xargs", json!({ "a": 1 })),
        (PATHS[1], "background", true.into()),
        (PATHS[1], "reasoning", json!({ "mode": "pro" })),
        (PATHS[2], "logprobs", true.into()),
        (PATHS[2], "mcp_servers", json!([{}])),
        (PATHS[2], "context_management", json!({ "edits": [{ "type": "clear_tool_uses_20250919" }] })),
    ]) {
        let reply = fixture.ask(path, &request(path, "Well?", json!({ field: value }))).await;
        assert!(
            reply.status == StatusCode::BAD_REQUEST && reply.text.contains(field),
            "{path}: {}",
            reply.text
        );
    }
}

#[tokio::test]
async fn completions_and_embeddings_have_the_salt_and_the_priority_of_the_gateway() {
    let keys = tempfile::tempdir().expect("a temporary folder");
    let settings = format!(
        "[tenants.a]\npriority_max = 2\ncache_salt = 'salt'\nkeys = {:?}",
        Fixture::write_keys(keys.path(), "a", "key")
    );
    let fixture = Fixture::start_with(1, &settings, yes).await;
    for (path, answer) in [("/v1/completions", "/choices/0/text"), ("/v1/embeddings", "/data/0/embedding")] {
        let body = request(path, "Well?", json!({ "priority": 9, "dimensions": 8 }));
        assert!(
            fixture
                .post(path, body.to_string(), &[("x-api-key", "key")])
                .await
                .json()
                .pointer(answer)
                .is_some()
        );
        let sent = fixture.last().body;
        assert_eq!(
            [&sent["cache_salt"], &sent["priority"], &sent["dimensions"]],
            [&json!("salt"), &json!(-2), &json!(8)]
        );
    }
}

/// INV-TENANT
#[tokio::test]
async fn the_name_of_an_image_is_valid_within_one_tenant_and_salt() {
    let keys = tempfile::tempdir().expect("a temporary folder");
    let [one, two] = ["one", "two"].map(|name| Fixture::write_keys(keys.path(), name, name));
    // Tenants that share blocks still do not share names.
    let settings = format!(
        "[tenants.one]\nkeys = {one:?}\ncache_salt = ''\n[tenants.two]\nkeys = {two:?}\ncache_salt = ''"
    );
    let fixture = Fixture::start_with(1, &settings, yes).await;
    for (path, field, role, sent_part) in [
        (PATHS[0], "messages", "user", "/messages/0/content/0"),
        (PATHS[0], "messages", "assistant", "/messages/0/content/0"),
        (PATHS[1], "input", "user", "/messages/0/content/0"),
        (PATHS[2], "messages", "user", "/messages/0/content/0"),
        ("/v1/embeddings", "messages", "user", "/messages/0/content/0"),
        ("/v1/embeddings", "input", "user", "/input/0/content/0"),
        ("/v1/embeddings", "input", "user", "/input/0/0/content/0"),
    ] {
        let sent_name = async |key: &str, salt: &str, name: Value| {
            let image = json!({ "url": "data:,AAAA", "content_hash": "sha256:0" });
            let part = json!({ "type": "image_url", "image_url": image, "uuid": name });
            let messages = json!([{ "role": role, "content": [part] }]);
            let is_batch = sent_part.contains("/0/0/");
            let mut body = json!({ "model": MODEL, "cache_salt": salt });
            body[field] = if is_batch { json!([messages]) } else { messages };
            let reply = fixture.post(path, body.to_string(), &[("x-api-key", key)]).await;
            assert_eq!(reply.status, StatusCode::OK, "{path}: {}", reply.text);

            let sent = fixture.last().body;
            let part = sent.pointer(sent_part).expect("the engine receives the image");
            assert_eq!(part["image_url"], json!({ "url": "data:,AAAA" }), "{path}");
            part["uuid"].clone()
        };
        for name in [json!("image-1"), json!(1)] {
            let first = sent_name("one", "", name.clone()).await;
            assert_eq!(sent_name("one", "", name.clone()).await, first, "{path}");
            assert_ne!(sent_name("one", "", json!("image-2")).await, first, "{path}");
            assert_ne!(sent_name("one", "salt", name.clone()).await, first, "{path}");
            assert_ne!(sent_name("two", "", name).await, first, "{path}");
            assert_ne!(sent_name("two", "", first.clone()).await, first, "{path}");
        }
        assert_eq!(sent_name("one", "", Value::Null).await, Value::Null, "{path}");
    }
}

#[tokio::test]
async fn stored_responses_can_be_read_referred_to_and_deleted() {
    let fixture = Fixture::start(1, call_twice).await;
    let answer = fixture.ask(PATHS[1], &request(PATHS[1], "List.", json!({}))).await.json();
    let url = format!("{}{}/{}", fixture.address, PATHS[1], answer["id"].as_str().expect("an id"));
    let read = async || fixture.client.get(&url).send().await.expect("an answer");
    assert_eq!(read().await.json::<Value>().await.expect("JSON")["output"], answer["output"]);
    let mut input = vec![json!({ "role": "user", "content": "List." })];
    input.extend(
        answer["output"]
            .as_array()
            .expect("items")
            .iter()
            .map(|item| json!({ "type": "item_reference", "id": item["id"] })),
    );
    input.push(
        json!({ "type": "function_call_output", "call_id": answer["output"][2]["call_id"], "output": "a b" }),
    );
    let body = json!({ "model": MODEL, "input": input });
    assert_eq!(fixture.ask(PATHS[1], &body).await.status, StatusCode::OK);
    assert_continued(&fixture.engines[0]);
    assert_eq!(fixture.client.delete(&url).send().await.expect("an answer").status(), StatusCode::OK);
    assert_eq!(
        [read().await.status(), fixture.ask(PATHS[1], &body).await.status],
        [StatusCode::NOT_FOUND; 2]
    );
}

#[tokio::test]
async fn aliases_and_the_names_of_claude_select_a_model() {
    let fixture = Fixture::start_with(1, "alias = [\"gpt-*-mini*=scripted\", \"*opus*=missing\"]", yes).await;
    for (model, status) in
        [("gpt-5-mini", 200), ("gpt-5", 404), ("claude-haiku-4-5", 200), ("claude-opus-5", 404)]
    {
        let reply = fixture.ask(PATHS[2], &request(PATHS[2], "Well?", json!({ "model": model }))).await;
        assert_eq!(reply.status.as_u16(), status, "{model}");
        assert_eq!(fixture.last().body["model"], MODEL);
    }
}

#[tokio::test]
async fn a_limit_is_reduced_to_the_window_and_a_full_window_is_the_error_of_the_protocol() {
    let (fixture, window) = (Fixture::start(1, yes).await, scripted::CONTEXT_TOKENS);
    for (limit, sent) in [(window - 100, Some(window - 100)), (window - 1, None), (2 * window, None)] {
        let reply = fixture.ask(PATHS[2], &request(PATHS[2], "Well?", json!({ "max_tokens": limit }))).await;
        assert_eq!((reply.status, &fixture.last().body["max_tokens"]), (StatusCode::OK, &json!(sent)));
    }
    let text = "a".repeat(window);
    let ask = async |path, stream: bool| {
        fixture.ask(path, &request(path, &text, json!({ "stream": stream }))).await
    };
    assert_eq!(ask(PATHS[0], true).await.json()["error"]["code"], "context_length_exceeded");
    assert_eq!(
        ask(PATHS[1], true).await.events().pop().expect("an event")["response"]["error"]["code"],
        "context_length_exceeded"
    );
    let expected = format!("prompt is too long: {} tokens > {window} maximum", window + 19);
    assert_eq!(ask(PATHS[2], false).await.json()["error"]["message"], expected);
    let models =
        fixture.client.get(format!("{}/v1/models", fixture.address)).send().await.expect("an answer");
    assert_eq!(models.json::<Value>().await.expect("JSON")["data"][0]["max_model_len"], window);
}

#[tokio::test]
async fn invalid_unicode_does_not_end_a_session() {
    let fixture = Fixture::start(1, yes).await;
    let body =
        request(PATHS[2], "TEXT", json!({})).to_string().replace("TEXT", r"\ud83d\ude42 \ud83d \\ud83d");
    assert_eq!(fixture.post(PATHS[2], body, &[]).await.status, StatusCode::OK);
    assert!(fixture.last().prompt.contains("🙂 \u{FFFD} \\ud83d"), "{}", fixture.last().prompt);
}

#[tokio::test]
async fn clients_and_engines_use_tls() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let issued = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("a certificate");
    let certificate = Fixture::write_keys(folder.path(), "tls.crt", &issued.cert.pem());
    Fixture::write_keys(folder.path(), "tls.key", &issued.signing_key.serialize_pem());
    let (_, engine_port) = ScriptedEngine::start(folder.path(), 0, yes).await;
    // A gateway with TLS is the engine of another one.
    let (port, log) = (hearth_harness::free_port(), folder.path().join("log"));
    let _inner = tokio::process::Command::new(env!("CARGO_BIN_EXE_hearth-gateway"))
        .args([
            "--engine",
            &format!("one=http://127.0.0.1:{engine_port}"),
            "--listen",
            &format!("127.0.0.1:{port}"),
        ])
        .args(["--listen-tls-dir".as_ref(), folder.path().as_os_str()])
        .stderr(std::fs::File::create(&log).expect("a new file"))
        .kill_on_drop(true)
        .spawn()
        .expect("the program starts");
    let (addresses, settings) =
        (vec![format!("inner=https://localhost:{port}")], format!("engine_ca = {certificate:?}"));
    let fixture = Fixture::serve(folder, Vec::new(), addresses, &settings).await;
    let asked =
        fixture.client.post(format!("{}{}", fixture.address, PATHS[0])).header("x-request-id", "mine");
    let response = asked.json(&request(PATHS[0], "Well?", json!({}))).send().await.expect("an answer");
    assert_eq!(
        (response.status(), &response.headers()["x-request-id"]),
        (StatusCode::OK, &"mine".parse().expect("text"))
    );
    let is_logged =
        |line: &str| line.contains("POST /v1/chat/completions") && line.contains("prompt_tokens=24");
    until(async || std::fs::read_to_string(&log).expect("the log is text").lines().any(is_logged)).await;
    assert!(fixture.client.get(format!("http://127.0.0.1:{port}/health")).send().await.is_err());
}
