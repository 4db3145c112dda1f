//! The content of a request reaches the engine or is refused, and engines fetch media only from listed hosts.
//!
//! The scripted engine accepts one image in a prompt, and fetches nothing.

use super::scripted::IMAGE_LIMIT_ERROR;
use super::*;

const CHAT: &str = PATHS[0];
const RESPONSES: &str = PATHS[1];
const MESSAGES: &str = PATHS[2];
const READABLE: &str = "data:image/png;base64,AAAA";
const UNREADABLE: &str = "data:image/png;base64,BBBB";
const REMOTE: &str = "https://media.example/AAAA";
const LISTED: &str = "media_hosts = ['media.example']";

async fn start(settings: &str) -> Fixture {
    Fixture::start_with(1, settings, |_: &str| Ok("Yes.".into())).await
}

/// Returns the part for an image in the protocol of `path`.
fn image(path: &str, url: &str) -> Value {
    match (path, url.strip_prefix("data:image/png;base64,")) {
        (RESPONSES, _) => json!({ "type": "input_image", "image_url": url }),
        (MESSAGES, Some(data)) => {
            json!({ "type": "image", "source": { "type": "base64", "media_type": "image/png", "data": data } })
        }
        (MESSAGES, None) => json!({ "type": "image", "source": { "type": "url", "url": url } }),
        _ => json!({ "type": "image_url", "image_url": { "url": url } }),
    }
}

fn message(role: &str, part: Value) -> Vec<Value> {
    vec![json!({ "role": role, "content": [part] })]
}

fn text(role: &str) -> Vec<Value> {
    vec![json!({ "role": role, "content": "Text." })]
}

/// Returns a tool call, and its result with one part.
fn call_and_result(path: &str, part: Value) -> Vec<Value> {
    let id = uuid::Uuid::new_v4().to_string();
    match path {
        RESPONSES => vec![
            json!({ "type": "function_call", "call_id": id, "name": "look" }),
            json!({ "type": "function_call_output", "call_id": id, "output": [part] }),
        ],
        MESSAGES => [
            message("assistant", json!({ "type": "tool_use", "id": id, "name": "look", "input": {} })),
            message("user", json!({ "type": "tool_result", "tool_use_id": id, "content": [part] })),
        ]
        .concat(),
        _ => vec![
            json!({ "role": "assistant", "tool_calls": [{ "id": id, "function": { "name": "look" } }] }),
            json!({ "role": "tool", "tool_call_id": id, "content": [part] }),
        ],
    }
}

fn request(path: &str, turns: &[Vec<Value>]) -> Value {
    let field = if path.starts_with(RESPONSES) { "input" } else { "messages" };
    json!({ "model": MODEL, field: turns.concat() })
}

fn omitted(reply: &Reply) -> Option<&str> {
    assert_eq!(reply.status, StatusCode::OK, "{}", reply.text);
    reply.headers.get("x-hearth-omitted-media").map(|count| count.to_str().expect("a number"))
}

async fn assert_refused(fixture: &Fixture, path: &str, body: &Value, reason: &str) {
    let reply = fixture.ask(path, body).await;
    assert!(
        reply.status == StatusCode::BAD_REQUEST && reply.text.contains(reason),
        "{path} {body}: {}",
        reply.text
    );
}

/// INV-SAME
#[tokio::test]
async fn a_user_with_too_many_images_receives_the_limit_of_the_engine() {
    let fixture = start("").await;
    for path in PATHS {
        let shown = message("user", image(path, READABLE));
        let result = call_and_result(path, image(path, READABLE));
        for turns in [
            vec![shown.clone(), text("assistant"), shown.clone()],
            vec![shown.clone(), shown.clone(), text("assistant"), text("user")],
            vec![shown.clone(), shown.clone(), result],
        ] {
            for (is_streamed, tools) in [(false, json!([])), (true, json!([{ "name": "look" }]))] {
                let mut body = request(path, &turns);
                body["stream"] = is_streamed.into();
                body["tools"] = tools;
                assert_refused(&fixture, path, &body, IMAGE_LIMIT_ERROR).await;
            }
        }
    }
}

#[tokio::test]
async fn media_that_the_engine_cannot_read_are_refused_in_an_earlier_turn_too() {
    let fixture = start("").await;
    for path in PATHS {
        for part in [
            image(path, UNREADABLE),
            json!({ "type": "input_audio", "input_audio": { "data": "BBBB", "format": "wav" } }),
            json!({ "type": "input_video", "video_url": "data:video/mp4;base64,BBBB" }),
            json!({ "type": "input_file", "file_data": "BBBB" }),
            json!({ "type": "document", "source": { "type": "base64", "data": "BBBB" } }),
            json!({ "type": "image", "source": { "type": "file", "file_id": "a" } }),
            json!({ "type": "container_upload", "file_id": "a" }),
            json!({ "image_url": UNREADABLE }),
        ] {
            let body = request(path, &[message("user", part), text("assistant"), text("user")]);
            assert_refused(&fixture, path, &body, "cannot identify").await;
        }
    }
}

#[tokio::test]
async fn a_note_replaces_only_media_of_tools_and_a_header_reports_it() {
    let fixture = start("").await;
    for path in PATHS {
        let result = |url| call_and_result(path, image(path, url));
        for (turns, notes, role_with_image) in [
            (vec![text("user"), result(READABLE)], None, "tool"),
            (vec![text("user"), result(UNREADABLE), result(READABLE)], Some("1"), "tool"),
            (
                vec![message("user", image(path, READABLE)), result(READABLE), result(READABLE)],
                Some("2"),
                "user",
            ),
        ] {
            for is_streamed in [false, true] {
                let mut body = request(path, &turns);
                body["stream"] = is_streamed.into();
                assert_eq!(omitted(&fixture.ask(path, &body).await), notes, "{body}");

                let sent = fixture.last();
                assert_eq!(sent.prompt.matches("was omitted").count().to_string(), notes.unwrap_or("0"));
                let mut messages = sent.body["messages"].as_array().expect("a list").iter();
                let with_image =
                    messages.find(|message| message["content"][0]["image_url"]["url"] == READABLE);
                assert_eq!(with_image.expect("one image stays")["role"], role_with_image, "{body}");
            }
        }
    }
}

#[tokio::test]
async fn a_note_in_a_stored_response_is_reported_again() {
    let fixture = start("").await;
    let body = request(RESPONSES, &[text("user"), call_and_result(RESPONSES, image(RESPONSES, UNREADABLE))]);
    let id = fixture.ask(RESPONSES, &body).await.json()["id"].take();
    let next = json!({ "model": MODEL, "previous_response_id": id, "input": "And now?" });
    assert_eq!(omitted(&fixture.ask(RESPONSES, &next).await), Some("1"));
}

#[tokio::test]
async fn content_that_a_translation_would_lose_is_refused() {
    let fixture = start("").await;
    let caption = json!({ "type": "output_text", "text": "Look." });
    for (path, item, reason) in [
        (RESPONSES, json!({ "type": "input_text", "text": "Look." }), "`input_text`"),
        (RESPONSES, image(RESPONSES, READABLE), "`input_image`"),
        (RESPONSES, json!({ "type": "mesage", "role": "user", "content": "Look." }), "`mesage`"),
        (
            RESPONSES,
            json!({ "role": "assistant", "content": [caption, image(RESPONSES, READABLE)] }),
            "as the user",
        ),
        (MESSAGES, json!({ "role": "assistant", "content": [{ "type": "document" }] }), "as the user"),
        (
            MESSAGES,
            json!({ "role": "user", "content": [{ "type": "thinking", "thinking": "Hm." }] }),
            "`thinking`",
        ),
        (MESSAGES, json!({ "role": "system", "content": [{ "type": "tool_result" }] }), "`tool_result`"),
        (CHAT, json!({ "role": "user", "tool_calls": [{}] }), "`tool_calls`"),
        (
            CHAT,
            json!({ "role": "user", "content": [{ "type": "text", "text": "A", "image_url": READABLE }] }),
            "two parts",
        ),
    ] {
        assert_refused(&fixture, path, &request(path, &[text("user"), vec![item]]), reason).await;
    }
    for (path, field) in
        [(CHAT, "system"), (CHAT, "input"), (RESPONSES, "messages"), (MESSAGES, "instructions")]
    {
        let mut body = request(path, &[text("user")]);
        body[field] = "Be brief.".into();
        assert_refused(&fixture, path, &body, &format!("`{field}`")).await;
    }
}

#[tokio::test]
async fn the_model_sees_all_fields_of_a_part() {
    let fixture = start("").await;
    let source = json!({ "type": "text", "data": "Body" });
    let document = json!({ "type": "document", "title": "Title", "context": "Context", "source": source });
    for (path, part, expected) in [
        (MESSAGES, document, "Title\n\nContext\n\nBody"),
        (RESPONSES, json!({ "type": "input_image", "text": "", "image_url": READABLE }), "<image>"),
        (CHAT, json!({ "type": "text", "text": "Look.", "image_url": { "url": "" } }), "Look."),
    ] {
        assert_eq!(omitted(&fixture.ask(path, &request(path, &[message("user", part)])).await), None);
        assert!(fixture.last().prompt.contains(expected), "{}", fixture.last().prompt);
    }
}

#[tokio::test]
async fn by_default_no_media_url_reaches_an_engine() {
    let fixture = start("").await;
    let mut requests = Vec::new();
    for (path, protocol) in [
        (CHAT, CHAT),
        (RESPONSES, RESPONSES),
        (MESSAGES, MESSAGES),
        ("/v1/responses/input_tokens", RESPONSES),
        ("/v1/messages/count_tokens", MESSAGES),
        ("/v1/embeddings", CHAT),
    ] {
        for part in [
            image(protocol, REMOTE),
            image(protocol, "file:///images/AAAA"),
            json!({ "image_url": REMOTE }),
            json!({ "type": "audio_url", "audio_url": { "url": REMOTE } }),
            json!({ "type": "video_url", "video_url": { "url": REMOTE } }),
            json!({ "type": "input_audio", "input_audio": { "data": REMOTE } }),
            json!({ "type": "input_file", "file_url": REMOTE }),
            json!({ "type": "input_file", "file_data": REMOTE }),
            json!({ "type": "document", "source": { "type": "url", "url": REMOTE } }),
        ] {
            requests.push((path, request(path, &[message("user", part.clone())])));
            requests.push((path, request(path, &[message("system", part.clone()), text("user")])));
            requests.push((path, request(path, &[text("user"), call_and_result(protocol, part)])));
        }
    }
    // With a `uuid`, vLLM ignores the type of a part.
    let disguised = json!({ "type": "thinking", "uuid": "a", "video_url": REMOTE });
    let batch = json!([message("user", image(CHAT, REMOTE))]);
    requests.extend([
        (CHAT, request(CHAT, &[text("user"), message("assistant", image(CHAT, REMOTE))])),
        (CHAT, request(CHAT, &[message("user", disguised)])),
        (
            CHAT,
            json!({ "model": MODEL, "messages": text("user"), "mm_processor_kwargs": { "video": [REMOTE] } }),
        ),
        ("/v1/embeddings", json!({ "model": MODEL, "input": batch })),
        ("/v1/embeddings", json!({ "model": MODEL, "input": [{ "text": "A", "image": "/images/a.png" }] })),
    ]);
    for (path, body) in requests {
        assert_refused(&fixture, path, &body, "`media_hosts`").await;
    }
    assert!(fixture.engines[0].requests().is_empty());
}

#[tokio::test]
async fn urls_that_engines_do_not_fetch_need_no_setting() {
    let fixture = start("").await;
    let mut body = request(CHAT, &[message("user", json!({ "type": "text", "text": REMOTE }))]);
    let schema = json!({ "examples": [{ "image_url": REMOTE }] });
    body["tools"] = json!([{ "name": "look", "parameters": schema }]);
    body["response_format"] =
        json!({ "type": "json_schema", "json_schema": { "name": "a", "schema": schema } });
    body["documents"] = json!([{ "text": "A", "url": REMOTE }]);
    body["media_io_kwargs"] = json!({ "video": { "backend": "opencv" } });
    assert_eq!(omitted(&fixture.ask(CHAT, &body).await), None);
}

#[tokio::test]
async fn a_listed_host_is_passed_on_until_the_operator_removes_it() {
    let fixture = start(LISTED).await;
    let mut stored_id = Value::Null;
    for path in PATHS {
        let reply = fixture.ask(path, &request(path, &[message("user", image(path, REMOTE))])).await;
        assert_eq!(omitted(&reply), None);
        assert_eq!(fixture.last().body["messages"][0]["content"][0]["image_url"]["url"], REMOTE, "{path}");
        if path == RESPONSES {
            stored_id = reply.json()["id"].take();
        }
    }

    fixture.reload_settings("").await;
    let next = json!({ "model": MODEL, "previous_response_id": stored_id, "input": "And now?" });
    assert_refused(&fixture, RESPONSES, &next, "media.example").await;
}

#[tokio::test]
async fn a_prompt_that_must_stay_in_memory_is_refused() {
    let fixture = Fixture::start(1, |_| unreachable!("no request reaches the engine")).await;
    let messages = json!([{ "role": "user", "content": "secret" }]);
    for (path, field) in [(CHAT, "messages"), (RESPONSES, "input")] {
        for retention in ["in_memory", "in-memory", "In Memory"] {
            let body = json!({ "model": MODEL, field: messages, "prompt_cache_retention": retention });
            assert_refused(&fixture, path, &body, "written to drives").await;
        }
    }
}
