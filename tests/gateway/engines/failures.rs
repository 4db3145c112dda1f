//! Tests of engines that fail or stall: failover to another engine, and health probes.

use super::*;

#[tokio::test]
async fn a_session_stays_on_its_engine_and_continues_on_another_one_after_a_failure() {
    let failing = Arc::new(AtomicUsize::new(0));
    let is_failing = Arc::clone(&failing);
    let fixture = Fixture::start(3, move |_: &str| match is_failing.load(Ordering::Relaxed) {
        0 => Ok("Yes.".into()),
        _ => is_failing
            .fetch_sub(1, Ordering::Relaxed)
            .checked_sub(1)
            .map_or(Ok("Yes.".into()), |_| Err(StatusCode::INTERNAL_SERVER_ERROR)),
    })
    .await;
    let body = json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" }] });
    let count = || fixture.engines.iter().map(|engine| engine.requests().len()).collect::<Vec<_>>();
    for _ in 0..3 {
        assert_eq!(fixture.ask(PATHS[0], &body).await.status, StatusCode::OK);
    }
    assert_eq!(count().into_iter().max(), Some(3));
    failing.store(1, Ordering::Relaxed);
    assert_eq!(fixture.ask(PATHS[0], &body).await.status, StatusCode::OK);
    assert_eq!(count().into_iter().filter(|count| *count > 0).count(), 2);
    failing.store(100, Ordering::Relaxed);
    let reply = fixture.ask(PATHS[0], &body).await;
    assert_eq!(reply.status, StatusCode::BAD_GATEWAY, "{}", reply.text);
}

#[tokio::test]
async fn engines_that_fail_before_the_first_token_are_replaced() {
    for (failure, is_streamed) in [(BREAK, true), (GARBAGE, true), (GARBAGE, false)] {
        let left = Arc::new(AtomicUsize::new(1));
        let fixture = Fixture::start(2, move |_: &str| {
            let is_failing =
                left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok();
            Ok(if is_failing { failure.to_string() } else { "Yes.".into() })
        })
        .await;
        let messages = json!([{ "role": "user", "content": "Well?" }]);
        let reply = fixture
            .ask(PATHS[0], &json!({ "model": MODEL, "messages": messages, "stream": is_streamed }))
            .await;
        assert!(reply.text.contains("Yes."), "{}", reply.text);
        for engine in &fixture.engines {
            // An engine that has failed also receives a probe.
            assert_eq!(
                engine.requests().iter().filter(|request| request.prompt.contains("Well?")).count(),
                1
            );
        }
    }
}

#[tokio::test]
async fn a_failure_after_the_first_token_reaches_the_client() {
    let fixture = Fixture::start(2, |_: &str| Ok(format!("A long answer. {BREAK}"))).await;
    let body =
        json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" }], "stream": true });
    for path in [PATHS[0], PATHS[2]] {
        let reply = fixture.ask(path, &body).await;
        let last = reply.text.lines().rfind(|line| line.starts_with("data: ")).expect("an event").to_owned();
        assert!(last.contains("the engine engine-") && last.contains("error"), "{last}");
    }
    assert_eq!(
        fixture.engines.iter().map(|engine| engine.requests().len()).sum::<usize>(),
        2,
        "nothing is repeated"
    );
}

#[tokio::test]
async fn the_requests_of_an_engine_that_computes_nothing_go_to_another() {
    let hangs = AtomicBool::new(true);
    let hangs = Arc::new(hangs);
    let answer = move |prompt: &str| {
        let is_probe = !prompt.contains("Well?");
        Ok(if hangs.swap(false, Ordering::Relaxed) || is_probe { HANG.into() } else { "Yes.".into() })
    };
    let fixture = Fixture::start_with(2, "engine_stall_s = 1", answer).await;
    let body = json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" }] });
    let answer = tokio::time::timeout(Duration::from_secs(60), fixture.ask(PATHS[0], &body)).await;
    assert!(answer.expect("an answer").text.contains("Yes."));
}

#[tokio::test]
async fn an_engine_that_has_stalled_once_is_used_again() {
    let (set_hanging, is_hanging) = tokio::sync::watch::channel(true);
    let answer = move |_: &str| Ok(if *is_hanging.borrow() { HANG.into() } else { "Yes.".into() });
    let fixture = Fixture::start_with(1, "wait_limit_s = 3", answer).await;
    let body = |text| json!({ "model": MODEL, "messages": [{ "role": "user", "content": text }] });
    assert_ne!(fixture.ask(PATHS[0], &body("Silence")).await.status, StatusCode::OK);
    set_hanging.send_replace(false);
    until(async || fixture.ask(PATHS[0], &body("Well?")).await.status == StatusCode::OK).await;
}

#[tokio::test]
async fn only_a_failed_probe_keeps_requests_from_an_engine() {
    let is_broken = Arc::new(AtomicBool::new(false));
    let fails = Arc::clone(&is_broken);
    let answer = move |request: Received| {
        let fails = fails.load(Ordering::Relaxed) || request.body["seed"] == 13;
        async move { if fails { error_event(500) } else { yes() } }
    };
    let engines = RawEngines::start(1, "wait_limit_s = 1", plain, answer).await;
    let status = async |seed: u32| engines.ask(json!({ "seed": seed })).await.status;
    until(async || {
        assert_eq!(status(13).await, StatusCode::BAD_GATEWAY);
        engines.received().iter().filter(|request| request.is_probe()).count() >= 2
    })
    .await;
    assert_eq!(status(0).await, StatusCode::OK);
    is_broken.store(true, Ordering::Relaxed);
    until(async || status(0).await == StatusCode::SERVICE_UNAVAILABLE).await;
    is_broken.store(false, Ordering::Relaxed);
    until(async || status(0).await == StatusCode::OK).await;
}

#[tokio::test]
async fn a_request_that_never_ends_does_not_make_its_engine_count_as_stalled() {
    let answer = async |request: Received| {
        if request.body["seed"] == 13 { std::future::pending().await } else { yes() }
    };
    let engines = RawEngines::start(1, "engine_stall_s = 1", vllm, answer).await;
    let probes = || engines.received().iter().filter(|request| request.is_probe()).count();
    tokio::select! {
        reply = engines.ask(json!({ "seed": 13 })) => panic!("the engine counts as down: {}", reply.text),
        () = until(async || probes() >= 2) => {}
    }
    assert_eq!(engines.ask(json!({})).await.status, StatusCode::OK);
}
