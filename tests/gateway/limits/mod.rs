//! Tests of the limits of tenants and engines, and of settings that change while requests run.

mod choices;
mod memory;
mod tenants;

use super::*;

/// Returns a request. With "Wait" in its text, the engine of [`answer`] never completes it.
fn question(text: &str) -> String {
    json!({ "model": MODEL, "session_id": "one", "messages": [{ "role": "user", "content": text }] })
        .to_string()
}

fn answer(prompt: &str) -> Result<String, StatusCode> {
    Ok(if prompt.contains("Wait") { HANG.into() } else { "Yes.".into() })
}

/// Sends a request in the background. Aborting the task disconnects the client.
fn send(fixture: &Fixture, key: &str, text: &str) -> tokio::task::JoinHandle<Option<StatusCode>> {
    let url = format!("{}{}", fixture.address, PATHS[0]);
    let request = fixture.client.post(url).bearer_auth(key).body(question(text));
    tokio::spawn(async move { Some(request.send().await.ok()?.status()) })
}

async fn status(fixture: &Fixture, key: &str) -> Option<StatusCode> {
    send(fixture, key, "Well?").await.expect("no panic")
}

async fn until_counts(fixture: &Fixture, running_and_waiting: (usize, usize)) {
    let served = fixture.gateway().fleet.model(MODEL).expect("the model is served");
    until(async || served.placement.request_counts() == running_and_waiting).await;
}

/// Returns the settings of a tenant whose key is its name.
fn tenant(folder: &TempDir, name: &str, settings: &str) -> String {
    format!("\n[tenants.{name}]\nkeys = {:?}\n{settings}", Fixture::write_keys(folder.path(), name, name))
}

#[tokio::test]
async fn a_tenant_cannot_take_the_places_of_other_engines() {
    let keys = tempfile::tempdir().expect("a temporary folder");
    let tenants = tenant(&keys, "a", "engines = [\"engine-0\"]") + &tenant(&keys, "b", "");
    let fixture = Fixture::start_with(2, &format!("engine_requests = 1{tenants}"), answer).await;
    let _running = ["Wait 1", "Wait 2"].map(|text| send(&fixture, "a", text));
    until_counts(&fixture, (1, 1)).await;
    assert_eq!(status(&fixture, "b").await, Some(StatusCode::OK));
}

#[tokio::test]
async fn a_request_that_waits_for_an_engine_takes_no_place_of_another() {
    let fixture = Fixture::start_with(1, "engine_requests = 1", answer).await;
    let body = json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" }],
        "nvext": { "routing_constraints": { "required_taints": ["missing"] } } });
    let _waiting =
        tokio::spawn(fixture.client.post(format!("{}{}", fixture.address, PATHS[0])).json(&body).send());
    let served = fixture.gateway().fleet.model(MODEL).expect("the model is served");
    until(async || served.placement.without_engine_count() == 1).await;
    assert_eq!(status(&fixture, "").await, Some(StatusCode::OK));
    assert_eq!(served.placement.without_engine_count(), 1);
}

#[tokio::test]
async fn a_session_leaves_a_full_engine() {
    let fixture = Fixture::start_with(2, "engine_requests = 1", answer).await;
    let counts = || fixture.engines.iter().map(|engine| engine.requests().len()).collect::<Vec<_>>();
    let _running = send(&fixture, "", "Wait");
    until(async || counts().contains(&1)).await;
    assert_eq!(status(&fixture, "").await, Some(StatusCode::OK));
    assert_eq!(counts(), [1, 1]);
}

#[tokio::test]
async fn an_abandoned_prompt_uses_the_tokens_of_the_waiting_requests() {
    let keys = tempfile::tempdir().expect("a temporary folder");
    let settings = tenant(&keys, "a", "tokens_per_minute = 100\nconcurrent_requests = 1");
    let fixture = Fixture::start_with(1, &settings, answer).await;
    let first = send(&fixture, "a", "Wait");
    until_counts(&fixture, (1, 0)).await;
    let abandoned = send(&fixture, "a", &"Wait ".repeat(1_000));
    until_counts(&fixture, (1, 1)).await;
    // The shorter prompt starts first.
    let waiting = send(&fixture, "a", &"Well? ".repeat(2_000));
    until_counts(&fixture, (1, 2)).await;

    first.abort();
    until(async || fixture.engines[0].requests().len() == 2).await;
    abandoned.abort();

    assert_eq!(waiting.await.expect("no panic"), Some(StatusCode::TOO_MANY_REQUESTS));
}

#[tokio::test]
async fn a_flood_of_concurrent_prompts_spends_the_tokens_once_and_spares_other_tenants() {
    let keys = tempfile::tempdir().expect("a temporary folder");
    let tenants = tenant(&keys, "a", "tokens_per_minute = 100") + &tenant(&keys, "b", "");
    let fixture = Fixture::start_with(1, &tenants, answer).await;

    let flood: Vec<_> =
        (0..20).map(|number| send(&fixture, "a", &format!("{number} {}", "Wait ".repeat(1_000)))).collect();
    assert_eq!(status(&fixture, "b").await, Some(StatusCode::OK));

    until(async || flood.iter().filter(|request| request.is_finished()).count() == flood.len() - 1).await;
    for refused in flood.into_iter().filter(tokio::task::JoinHandle::is_finished) {
        assert_eq!(refused.await.expect("no panic"), Some(StatusCode::TOO_MANY_REQUESTS));
    }
}

#[tokio::test]
async fn keys_are_revoked_and_restored_while_other_settings_are_invalid() {
    let keys = tempfile::tempdir().expect("a temporary folder");
    let fixture = Fixture::start_with(1, &(tenant(&keys, "a", "") + &tenant(&keys, "b", "")), answer).await;
    std::fs::remove_file(keys.path().join("b")).expect("the file exists");
    for (content, expected) in [("", StatusCode::UNAUTHORIZED), ("a", StatusCode::OK)] {
        Fixture::write_keys(keys.path(), "a", content);
        until(async || status(&fixture, "a").await == Some(expected)).await;
        assert_eq!(status(&fixture, "b").await, Some(StatusCode::OK));
    }
}

#[tokio::test]
async fn the_requests_of_a_removed_engine_go_to_another_if_it_stalls() {
    let mut fixture = Fixture::start(1, |_: &str| Ok(HANG.into())).await;
    let running = send(&fixture, "", "Well?");
    until(async || !fixture.engines[0].requests().is_empty()).await;
    let (_new, port) = ScriptedEngine::start(fixture.folder.path(), 0, answer).await;
    fixture.addresses = vec![format!("new=http://127.0.0.1:{port}")];
    fixture.write_settings("engine_stall_s = 1");
    until(async || running.is_finished()).await;
    assert_eq!(running.await.expect("no panic"), Some(StatusCode::OK));
}

#[tokio::test]
async fn a_comment_is_no_key_and_a_malformed_line_delays_no_revocation() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let path =
        Fixture::write_keys(folder.path(), "keys", "\u{FEFF}# research\r\n#sk-old\r\nsk-a\r\nsk-b\r\n");
    let settings = format!("api_keys = {path:?}\nmetrics_keys = {path:?}");
    let fixture = Fixture::start_with(1, &settings, |_: &str| Ok("Yes.".into())).await;
    let assert_valid_keys = async |expected: &[&str]| {
        let body = json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" }] });
        for key in ["# research", "#sk-old", "sk-old", "sk-a", "sk-a # bob", "sk-b", "sk-c"] {
            let reply = fixture.post(PATHS[0], body.to_string(), &[("x-api-key", key)]).await;
            let is_valid = expected.contains(&key);
            assert_eq!(reply.status.as_u16(), if is_valid { 200 } else { 401 }, "{key}");
            assert_eq!(fixture.gateway().policy().may_read_names(key), is_valid, "{key}");
        }
    };
    assert_valid_keys(&["sk-a", "sk-b"]).await;

    Fixture::write_keys(folder.path(), "keys", "sk-a # bob\n#sk-b\nsk-c # eve\n");
    until(async || fixture.gateway().policy().tenants.find("sk-b").is_err()).await;
    assert_valid_keys(&["sk-a"]).await;
}

#[tokio::test]
async fn a_gateway_with_a_malformed_key_file_does_not_start() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let path = Fixture::write_keys(folder.path(), "keys", "# research\ns3cret # bob\n");
    for setting in ["api_keys", "metrics_keys", "engine_key"] {
        let config = Fixture::write_keys(folder.path(), "gateway.toml", &format!("{setting} = {path:?}"));
        let output = tokio::process::Command::new(env!("CARGO_BIN_EXE_hearth-gateway"))
            .args(["--config", &config, "--listen", "127.0.0.1:0"])
            .kill_on_drop(true)
            .output();
        let output = output.await.expect("the program starts");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains(setting) && error.contains("line 2"), "{error}");
        assert!(!error.contains("s3cret"), "{error}");
    }
}
