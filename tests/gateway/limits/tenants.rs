//! Tests of API keys, and of the isolation between tenants.

use super::*;

#[tokio::test]
async fn tenants_have_keys_limits_and_blocks_of_their_own() {
    let keys = tempfile::tempdir().expect("a temporary folder");
    let one = Fixture::write_keys(keys.path(), "one", "key-1\n");
    let two = Fixture::write_keys(keys.path(), "two", "key-2\nkey-3\n");
    let settings = format!(
        "[tenants.one]\nkeys = {one:?}\nrequests_per_minute = 2\n[tenants.two]\nkeys = {two:?}\ncache_salt = \"s\""
    );
    let fixture = Fixture::start_with(1, &settings, |_: &str| Ok("Yes.".into())).await;
    let body = json!({ "model": MODEL, "max_tokens": 9, "messages": [{ "role": "user", "content": "Well?" }],
        "cache_salt": "c" })
    .to_string();
    let ask = async |key: &str| fixture.post(PATHS[2], body.clone(), &[("x-api-key", key)]).await;
    let reply = ask("key-0").await;
    assert_eq!(
        (reply.status, &reply.json()["error"]["type"]),
        (StatusCode::UNAUTHORIZED, &json!("authentication_error"))
    );
    for _ in 0..2 {
        assert_eq!(ask("key-1").await.status, StatusCode::OK);
    }
    let reply = ask("key-1").await;
    assert_eq!(
        (reply.status, &reply.json()["error"]["type"]),
        (StatusCode::TOO_MANY_REQUESTS, &json!("rate_limit_error"))
    );
    assert_eq!(ask("key-3").await.status, StatusCode::OK);
    let requests = fixture.engines[0].requests();
    let salts: Vec<&Value> = requests.iter().map(|request| &request.body["cache_salt"]).collect();
    assert!(salts[0] == salts[1] && salts[1] != salts[2], "{salts:?}");
    // New settings apply without a restart, and invalid ones do not.
    for (settings, status) in [
        (settings.replace("= 2", "= 200"), StatusCode::OK),
        ("tenants = 1".into(), StatusCode::OK),
        // Otherwise a file that is not complete yet would admit everyone.
        (String::new(), StatusCode::OK),
        (format!("[tenants.two]\nkeys = {two:?}"), StatusCode::UNAUTHORIZED),
    ] {
        fixture.reload_settings(&settings).await;
        until(async || ask("key-1").await.status == status).await;
    }
}

#[tokio::test]
async fn web_pages_are_refused_unless_clients_need_keys() {
    let keys = tempfile::tempdir().expect("a temporary folder");
    let with_keys = format!("api_keys = {:?}", Fixture::write_keys(keys.path(), "keys", "key"));
    for (settings, expected) in [("", json!("permission_error")), (&with_keys, Value::Null)] {
        let fixture = Fixture::start_with(1, settings, |_: &str| Ok("Yes.".into())).await;
        let body = json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" }] });
        let headers = [("host", "llm.example.com"), ("x-api-key", "key")];
        assert_eq!(
            fixture.post(PATHS[2], body.to_string(), &headers).await.json()["error"]["type"],
            expected
        );
    }
}

#[tokio::test]
async fn unfinished_bodies_of_one_tenant_leave_memory_for_the_others() {
    let keys = tempfile::tempdir().expect("a temporary folder");
    let tenant =
        |name| format!("[tenants.{name}]\nkeys = {:?}\n", Fixture::write_keys(keys.path(), name, name));
    let settings = format!("memory = \"1280MiB\"\n{}", ["a", "b", "c", "d"].map(tenant).concat());
    let fixture = Fixture::start_with(1, &settings, |_: &str| Ok("Yes.".into())).await;
    // Each has 48 MiB. The tenant's guarantee of 60 MiB and the common 240 MiB hold six.
    let unfinished = (0..7).map(|_| {
        let part = Ok::<_, std::io::Error>(zstd_bomb()[..6 + 4 * 384].to_vec());
        let body =
            reqwest::Body::wrap_stream(futures::stream::iter([part]).chain(futures::stream::pending()));
        Box::pin(fixture.post(PATHS[0], body, &[("x-api-key", "a"), ("content-encoding", "zstd")]))
    });
    let (refused, _, _unfinished) = futures::future::select_all(unfinished).await;
    assert_eq!(refused.status, StatusCode::SERVICE_UNAVAILABLE, "{}", refused.text);
    let mut body =
        json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" }] }).to_string();
    // Three copies of it fill the guarantee of the other tenant.
    body.push_str(&" ".repeat(19 << 20));
    assert_eq!(fixture.post(PATHS[0], body, &[("x-api-key", "b")]).await.status, StatusCode::OK);
}
