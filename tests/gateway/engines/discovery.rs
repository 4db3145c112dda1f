//! Tests of the gateway's list of engines, and of the models that they serve.

use super::*;

#[tokio::test]
async fn engines_come_and_go_without_a_restart() {
    let mut fixture = Fixture::start(1, |_: &str| Ok("Yes.".into())).await;
    let body = json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" }] });
    let (new, port) = ScriptedEngine::start(fixture.folder.path(), 0, |_: &str| Ok("Yes.".into())).await;
    fixture.addresses = vec![format!("new=http://127.0.0.1:{port}")];
    fixture.write_settings("");
    until(async || {
        assert_eq!(fixture.ask(PATHS[0], &body).await.status, StatusCode::OK);
        !new.requests().is_empty()
    })
    .await;
    let before = fixture.engines[0].requests().len();
    assert_eq!(fixture.ask(PATHS[0], &body).await.status, StatusCode::OK);
    assert_eq!(fixture.engines[0].requests().len(), before);
}

#[tokio::test]
async fn a_wrong_address_does_not_limit_the_other_engines() {
    let mut fixture = Fixture::start(1, |_: &str| Ok(format!("A long answer. {HANG}"))).await;
    let wrong = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    fixture.addresses.push(format!("wrong=http://{}", wrong.local_addr().expect("a bound socket")));
    fixture.reload_settings("").await;
    // Each closed connection is a failed health check. After these, the engine counts as down.
    for _ in 0..4 {
        let accepted = tokio::time::timeout(hearth_harness::TIMEOUT, wrong.accept()).await;
        drop(accepted.expect("the gateway checks the address"));
    }
    drop(wrong);
    fixture.addresses.pop();
    fixture.reload_settings("").await;
    let body =
        json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" }], "stream": true });
    let ask =
        || fixture.client.post(format!("{}{}", fixture.address, PATHS[0])).body(body.to_string()).send();
    let answers = async {
        let (one, two) = tokio::join!(ask(), ask());
        (one.expect("an answer"), two.expect("an answer"))
    };
    let _answers =
        tokio::time::timeout(Duration::from_secs(30), answers).await.expect("both run at the same time");
}

#[tokio::test]
async fn a_tenant_sees_only_the_models_of_its_engines() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    ScriptedEngine::start(folder.path(), 0, call_twice).await;
    let (one, two) = (listen(plain(folder.path())).await, listen(sglang(folder.path())).await);
    let keys = Fixture::write_keys(folder.path(), "keys", "key");
    let settings = format!("[tenants.a]\nkeys = {keys:?}\nengines = [\"one\"]");
    let addresses = vec![format!("one={one}"), format!("two={two}")];
    let fixture = Fixture::serve(folder, Vec::new(), addresses, &settings).await;
    // The case of the scheme has no meaning.
    let key = ("authorization", "bearer key");
    let listed = fixture.client.get(format!("{}/v1/models", fixture.address)).header(key.0, key.1);
    let listed: Value = listed.send().await.expect("an answer").json().await.expect("JSON");
    assert_eq!((&listed["data"][0]["id"], &listed["data"][1]), (&json!(MODEL), &Value::Null), "{listed}");
    let reply = fixture.post(PATHS[0], question(json!({ "model": "tuned" })).to_string(), &[key]).await;
    assert_eq!(reply.status, StatusCode::NOT_FOUND, "{}", reply.text);
}
