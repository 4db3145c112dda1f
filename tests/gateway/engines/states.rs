//! Requests while engines are in a state in which they serve none, or seem not to.

use std::convert::Infallible;

use axum::extract::Request;
use axum::middleware::{Next, from_fn};

use super::*;

const SHORT_LIMIT: &str = "wait_limit_s = 3";

/// Returns an answer that waits until the channel has the value true. Probes do not wait.
async fn answer_when(mut released: watch::Receiver<bool>, request: Received) -> Response {
    released.wait_for(|released| *released || request.is_probe()).await.expect("the test runs");
    match request.body["stream"].as_bool() {
        Some(true) => yes(),
        _ => Json(json!({ "choices": [{ "message": { "content": "Yes." }, "finish_reason": "stop" }] }))
            .into_response(),
    }
}

fn first_engine(engines: &RawEngines) -> Arc<hearth_gateway::engines::Engine> {
    engines.gateway.gateway().fleet.model(MODEL).expect("the model is served").placement.engines().remove(0)
}

#[tokio::test]
async fn failed_health_checks_end_no_request_and_refuse_none() {
    let (set_healthy, is_healthy) = watch::channel(true);
    let describe = |folder: &Path| {
        let is_healthy = is_healthy.clone();
        plain(folder).route_layer(from_fn(move |request: Request, next: Next| {
            let is_healthy = *is_healthy.borrow();
            async move {
                if is_healthy { next.run(request).await } else { StatusCode::BAD_GATEWAY.into_response() }
            }
        }))
    };
    let (release, released) = watch::channel(false);
    let engines =
        RawEngines::start(1, "", describe, move |request| answer_when(released.clone(), request)).await;
    let running = [true, false].map(|is_streamed| engines.ask(json!({ "stream": is_streamed })));
    let (replies, ()) = tokio::join!(futures::future::join_all(running), async {
        until(async || engines.received().len() == 2).await;
        set_healthy.send_replace(false);
        until(async || !first_engine(&engines).is_available()).await;
        release.send_replace(true);
    });
    assert!(replies.iter().all(|reply| reply.text.contains("Yes.")));
    assert_eq!(engines.received().len(), 2, "no request was sent again");
    assert!(engines.ask(json!({})).await.text.contains("Yes."));
}

#[tokio::test]
async fn an_engine_that_answers_only_its_health_check_causes_an_error_that_clients_retry() {
    let describe = |folder: &Path| plain(folder).route("/metrics", get(std::future::pending::<String>));
    let engines = RawEngines::start(1, SHORT_LIMIT, describe, |_| std::future::pending()).await;
    let reply = engines.ask(json!({ "stream": false })).await;
    assert_eq!(reply.status, StatusCode::SERVICE_UNAVAILABLE, "{}", reply.text);
    let placement = &engines.gateway.gateway().fleet.model(MODEL).expect("the model is served").placement;
    assert_eq!(placement.request_counts(), (0, 0));
}

#[tokio::test]
async fn a_vllm_that_shuts_down_fails_no_stream() {
    let answer = async |request: Received| {
        let role = json!({ "choices": [{ "delta": { "role": "assistant", "content": "" } }] });
        let abort = json!({ "choices": [{ "delta": {}, "finish_reason": "abort" }] });
        if request.engine == 0 { events(&[role, abort]) } else { yes() }
    };
    let engines = RawEngines::start(2, "", plain, answer).await;
    for session in 0..20 {
        let reply = engines.ask(json!({ "session_id": session.to_string() })).await;
        assert!(reply.text.contains("Yes."), "{}", reply.text);
    }
    let aborted = engines.received().into_iter().filter(|request| request.engine == 0 && !request.is_probe());
    assert!(aborted.count() >= 1, "some sessions prefer the first engine");
}

#[tokio::test]
async fn an_sglang_that_shuts_down_gets_no_new_request() {
    let count = AtomicUsize::new(0);
    let describe = |folder: &Path| {
        let is_first = count.fetch_add(1, Ordering::Relaxed) == 0;
        sglang(folder)
            .route("/ready", get(if is_first { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK }))
    };
    let engines = RawEngines::start(2, "", describe, async |_| yes()).await;
    for session in 0..20 {
        engines.ask(json!({ "session_id": session.to_string() })).await;
        assert_eq!(engines.last().engine, 1);
    }
}

#[tokio::test]
async fn a_busy_sglang_without_metrics_is_not_stalled() {
    let steps = Arc::new(AtomicUsize::new(0));
    let describe = |folder: &Path| {
        let steps = Arc::clone(&steps);
        let loads = move || {
            let tokens = steps.fetch_add(1, Ordering::Relaxed);
            std::future::ready(Json(json!({ "loads": [{ "num_used_tokens": tokens }] })))
        };
        sglang(folder).route("/v1/loads", get(loads))
    };
    let engines = RawEngines::start(1, "wait_limit_s = 1", describe, |_| std::future::pending()).await;
    tokio::select! {
        reply = engines.ask(json!({ "stream": false })) => panic!("the engine counts as stalled: {}", reply.text),
        () = until(async || steps.load(Ordering::Relaxed) >= 6) => {}
    }
}

#[tokio::test]
async fn a_stream_ends_when_its_engine_has_been_silent_for_the_limit() {
    let answer = async |request: Received| {
        if request.is_probe() {
            std::future::pending::<()>().await;
        }
        let event = format!("data: {}\n\n", json!({ "choices": [{ "delta": { "content": "word" } }] }));
        let parts = futures::stream::iter([Ok::<_, Infallible>(event)]).chain(futures::stream::pending());
        Body::from_stream(parts).into_response()
    };
    let engines = RawEngines::start(1, SHORT_LIMIT, plain, answer).await;
    let events = engines.ask(json!({})).await.events();
    assert_eq!(events.last().expect("an event")["error"]["message"], "the engine engine-0 computes nothing");
}

#[tokio::test]
async fn a_sleeping_engine_gets_no_request_until_it_wakes() {
    let (set_awake, awake) = watch::channel(0);
    let describe = |folder: &Path| {
        let awake = awake.clone();
        let metrics = move || {
            let value = *awake.borrow();
            std::future::ready(format!(
                "vllm:engine_sleep_state{{engine=\"0\",sleep_state=\"awake\"}} {value}.0\n"
            ))
        };
        plain(folder).route("/metrics", get(metrics))
    };
    let engines = RawEngines::start(1, "", describe, async |_| yes()).await;
    let placement = &engines.gateway.gateway().fleet.model(MODEL).expect("the model is served").placement;
    let (reply, ()) = tokio::join!(engines.ask(json!({})), async {
        until(async || placement.without_engine_count() == 1).await;
        assert!(engines.received().is_empty());
        set_awake.send_replace(1);
    });
    assert!(reply.text.contains("Yes."), "{}", reply.text);
}

#[tokio::test]
async fn a_request_waits_while_the_last_engine_of_its_model_is_replaced() {
    let mut fixture = Fixture::start(1, |_: &str| Ok("Yes.".into())).await;
    let other_model = Router::new().route("/v1/models", get(Json(json!({ "data": [{ "id": "other" }] }))));
    fixture.addresses = vec![format!("other={}", listen(other_model).await)];
    fixture.write_settings("");
    let fleet = Arc::clone(&fixture.gateway().fleet);
    until(async || {
        fleet.model("other").is_some() && fleet.model(MODEL).is_some_and(|served| !served.has_engines())
    })
    .await;

    let request = fixture.client.post(format!("{}{}", fixture.address, PATHS[0])).json(&question(json!({})));
    let waiting = tokio::spawn(request.send());
    until(async || fleet.model(MODEL).is_some_and(|served| served.placement.without_engine_count() == 1))
        .await;
    let (_successor, port) =
        ScriptedEngine::start(fixture.folder.path(), 0, |_: &str| Ok("New.".into())).await;
    fixture.addresses.push(format!("successor=http://127.0.0.1:{port}"));
    fixture.write_settings("");
    let response = waiting.await.expect("no panic").expect("an answer");
    assert!(response.text().await.expect("a complete answer").contains("New."));
    assert_eq!(
        fixture.ask(PATHS[0], &question(json!({ "model": "typo" }))).await.status,
        StatusCode::NOT_FOUND
    );
}

#[tokio::test]
async fn a_wait_for_a_stalled_engine_ends_with_the_status_and_the_error_of_each_protocol_and_without_pings() {
    // The limit is longer than the time after which a request that waits for a working engine gets its first ping.
    let settings = "engine_requests = 1\nwait_limit_s = 6\nengine_stall_s = 1";
    let engines = RawEngines::start(1, settings, plain, |_| std::future::pending()).await;
    let Fixture { client, address, .. } = &engines.gateway;
    let send = |path| client.post(format!("{address}{path}")).json(&question_for(path)).send();
    let _running = tokio::spawn(send(PATHS[0]));
    let served = engines.gateway.gateway().fleet.model(MODEL).expect("the model is served");
    until(async || served.placement.engines()[0].is_stalled()).await;
    let waiting = PATHS.map(send);
    let responses = futures::future::try_join_all(waiting).await.expect("the gateway answers");
    for (response, kind) in responses.into_iter().zip(["server_error", "server_error", "overloaded_error"]) {
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert!(response.headers().contains_key("retry-after"));
        assert_eq!(response.json::<Value>().await.expect("JSON")["error"]["type"], kind);
    }
}

#[tokio::test]
async fn no_request_waits_for_the_memory_of_an_engine() {
    let cache = "vllm:cache_config_info{block_size=\"16\",kv_cache_size_tokens=\"10000\"} 1\n";
    let (release, released) = watch::channel(false);
    let describe = |folder: &Path| plain(folder).route("/metrics", get(cache));
    let engines =
        RawEngines::start(1, "", describe, move |request| answer_when(released.clone(), request)).await;
    let requests = ["a", "b", "c", "d"].map(|letter| {
        engines.ask(json!({ "messages": [{ "role": "user", "content": letter.repeat(8_000) }] }))
    });
    tokio::join!(futures::future::join_all(requests), async {
        until(async || engines.received().len() == 4).await;
        release.send_replace(true);
    });
}

#[tokio::test]
async fn each_rank_has_its_places_and_equal_prompts_use_all_ranks_without_a_router() {
    const REQUESTS: usize = 60;
    let (release, released) = watch::channel(false);
    let answer = move |request| answer_when(released.clone(), request);
    let engines = RawEngines::start(2, "engine_requests = 15", vllm, answer).await;
    let ask_all = futures::future::join_all((0..REQUESTS).map(|_| engines.ask(json!({}))));
    tokio::join!(ask_all, async {
        until(async || engines.received().len() == REQUESTS).await;
        release.send_replace(true);
    });
    let mut counts = std::collections::BTreeMap::new();
    for request in engines.received() {
        *counts.entry((request.engine, request.rank)).or_insert(0) += 1;
    }
    assert!(counts.len() == 4 && counts.values().all(|count| *count >= REQUESTS / 8), "{counts:?}");
}
