//! Tests of placement without a router: context windows, adapters, ranks and shared prefixes.

use super::*;

/// Returns an engine whose files are unknown, and which cannot tokenize.
fn without_files(window: usize) -> Router {
    let model = json!({ "id": MODEL, "root": "/missing", "max_model_len": window });
    Router::new().route("/v1/models", get(Json(json!({ "data": [model] }))))
}

#[tokio::test]
async fn a_prompt_goes_to_an_engine_in_whose_window_it_fits() {
    let count = AtomicUsize::new(0);
    let describe =
        |_: &Path| without_files(if count.fetch_add(1, Ordering::Relaxed) == 3 { 9_000 } else { 1_000 });
    let answer = async |request: Received| match request.engine {
        3 => yes(),
        _ => events(&[
            json!({ "error": { "message": "This model's maximum context length is 1000 tokens.", "code": 400 } }),
        ]),
    };
    let engines = RawEngines::start(4, "", describe, answer).await;
    for session in 0..8 {
        assert!(engines.ask(json!({ "session_id": session.to_string() })).await.text.contains("Yes."));
    }
    assert_eq!(
        engines.gateway.gateway().fleet.model(MODEL).expect("it needs no files").context_tokens,
        Some(1_000)
    );
}

#[tokio::test]
async fn only_an_adapter_on_few_engines_has_its_own_queue() {
    let engine_count = AtomicUsize::new(0);
    let describe = |folder: &Path| {
        let models = [(MODEL, None), ("common", Some(MODEL)), ("rare", Some(MODEL))]
            .map(|(id, parent)| json!({ "id": id, "root": folder, "parent": parent }));
        // The three models run on three engines, on two, and on one.
        let served = &models[..=engine_count.fetch_add(1, Ordering::Relaxed)];
        Router::new().route("/v1/models", get(Json(json!({ "data": served }))))
    };
    let engines = RawEngines::start(3, "engine_requests = 1", describe, |_| std::future::pending()).await;
    let counts =
        |name| engines.gateway.gateway().fleet.model(name).expect("served").placement.request_counts();
    let requests = [MODEL, MODEL, "common", "common", "rare", "rare"]
        .map(|model| engines.ask(json!({ "model": model })));
    tokio::select! {
        _ = futures::future::join_all(requests) => panic!("the engines never answer"),
        () = until(async || [MODEL, "common", "rare"].map(counts) == [(3, 1), (0, 0), (1, 1)]) => {}
    }
}

#[tokio::test]
async fn a_request_reaches_the_rank_that_it_asks_for() {
    let engines = RawEngines::start(1, "", vllm, async |_| yes()).await;
    for (dp_rank, index) in [(2, "0"), (3, "1"), (9, "1")] {
        engines.ask(json!({ "nvext": { "dp_rank": dp_rank } })).await;
        assert_eq!(engines.last().rank.as_deref(), Some(index), "{dp_rank}");
    }
}

#[tokio::test]
async fn subagents_begin_and_stay_on_the_rank_of_their_parent() {
    let engines = RawEngines::start(3, "", vllm, async |_| yes()).await;
    let mut used = BTreeSet::new();
    for session in 0..20 {
        let name = format!("session-{session}");
        let parent = ("x-claude-code-session-id", name.as_str());
        let child = [parent, ("x-claude-code-agent-id", "a")];
        let nested = [parent, ("x-claude-code-agent-id", "b"), ("x-claude-code-parent-agent-id", "a")];
        let mut places = BTreeSet::new();
        for headers in [&[parent][..], &child, &child, &nested, &nested, &[parent]] {
            engines.gateway.post(PATHS[0], question(json!({})).to_string(), headers).await;
            places.insert((engines.last().engine, engines.last().rank));
        }
        assert_eq!(places.len(), 1, "{name}: {places:?}");
        used.append(&mut places);
    }
    assert!(used.len() > 3, "sessions use all ranks: {used:?}");
}

#[tokio::test]
async fn without_a_router_a_new_prefix_is_computed_once_and_later_turns_do_not_wait() {
    let (release, released) = watch::channel(false);
    let answer = move |request: Received| {
        let mut released = released.clone();
        async move {
            released
                .wait_for(|released| *released || request.body["seed"] == 2)
                .await
                .expect("the test runs");
            yes()
        }
    };
    let engines = RawEngines::start(4, "", plain, answer).await;
    let instructions = "You help. ".repeat(5_000);
    let ask = async |session: usize, turn: usize| {
        let messages =
            [("system", &*instructions), ("user", "One?"), ("assistant", "Yes."), ("user", "Two?")]
                .map(|(role, text)| json!({ "role": role, "content": text }));
        let body =
            json!({ "session_id": session.to_string(), "seed": turn, "messages": messages[..2 * turn] });
        assert_eq!(engines.ask(body).await.status, StatusCode::OK);
    };
    let first_turns = futures::future::join_all((0..6).map(|session| ask(session, 1)));
    let later_turn = async {
        let served = engines.gateway.gateway().fleet.model(MODEL).expect("the model is served");
        until(async || !engines.received().is_empty() && served.placement.request_counts() == (1, 5)).await;
        ask(6, 2).await;
        assert_eq!(engines.received().len(), 2, "the other first turns still wait");
        release.send_replace(true);
    };
    tokio::join!(first_turns, later_turn);
    futures::future::join_all((0..6).map(|session| ask(session, 2))).await;
    let mut received = engines.received();
    received.remove(1);
    assert!(received.iter().all(|request| request.engine == received[0].engine));
}
