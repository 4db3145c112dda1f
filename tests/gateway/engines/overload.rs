//! Tests of the queue with default settings, before an engine that has more requests than it can serve.

use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use super::*;

/// The tokens of a prompt that holds the budget of its rank for longer than any test takes.
const LONG_TOKENS: usize = 200_000;

/// vLLM with Hearth's adapter, steps of 1,024 tokens, and a batch of four requests.
fn small_steps(folder: &Path) -> Router {
    let metrics = "vllm:cache_config_info{engine=\"0\"} 1.0\nvllm:hearth_step_info{engine=\"0\",\
        long_prefill_token_threshold=\"0\",max_num_batched_tokens=\"1024\",max_num_seqs=\"4\"} 1.0\n";
    plain(folder).route("/metrics", get(metrics))
}

/// An engine that answers one request for each permit, in the order of their arrival.
struct HeldEngine {
    engines: RawEngines,
    permits: Arc<Semaphore>,
}

impl HeldEngine {
    async fn start(settings: &str, describe: impl Fn(&Path) -> Router) -> Self {
        Self::start_beside(0, settings, describe).await
    }

    /// Also starts further engines that pass their health checks, and refuse all requests.
    async fn start_beside(refusing_count: usize, settings: &str, describe: impl Fn(&Path) -> Router) -> Self {
        let permits = Arc::new(Semaphore::new(0));
        let answers = Arc::clone(&permits);
        let answer = move |request: Received| {
            let answers = Arc::clone(&answers);
            async move {
                if !request.is_probe() {
                    if request.engine > 0 {
                        return StatusCode::SERVICE_UNAVAILABLE.into_response();
                    }
                    answers.acquire().await.expect("the semaphore is open").forget();
                }
                yes()
            }
        };
        Self { engines: RawEngines::start(1 + refusing_count, settings, describe, answer).await, permits }
    }

    fn counts(&self) -> (usize, usize) {
        self.engines.gateway.gateway().fleet.model(MODEL).expect("a model").placement.request_counts()
    }

    /// Sends a prompt of about `tokens` tokens that begins with its `seed`. Returns when the queue has the request.
    async fn send(&self, seed: usize, tokens: usize, mut fields: Value) -> JoinHandle<String> {
        let content = format!("{seed}{}", " x".repeat(tokens / 2));
        fields["messages"] = json!([{ "role": "user", "content": content }]);
        fields["seed"] = seed.into();
        let Fixture { client, address, .. } = &self.engines.gateway;
        let request = client.post(format!("{address}{}", PATHS[0])).json(&question(fields));

        let request_count = || self.counts().0 + self.counts().1;
        let earlier_count = request_count();
        let reply =
            tokio::spawn(async { request.send().await.expect("a response").text().await.expect("a body") });
        until(async || request_count() > earlier_count).await;
        reply
    }

    /// Returns the seeds of the requests that the engine has received.
    fn seeds(&self) -> Vec<u64> {
        let received = self.engines.received().into_iter().filter(|request| request.engine == 0);
        received.filter_map(|request| request.body["seed"].as_u64()).collect()
    }

    /// Lets the engine answer one request, and waits until it has received a further one.
    async fn answer_one(&self) {
        until(async || self.seeds().len() >= self.counts().0).await;
        let received_count = self.seeds().len();
        self.permits.add_permits(1);
        until(async || self.seeds().len() > received_count).await;
    }
}

#[tokio::test]
async fn requests_wait_in_the_gateway_and_start_by_priority_and_then_by_their_tokens() {
    let engine = HeldEngine::start("", small_steps).await;
    let urgent = json!({ "nvext": { "agent_hints": { "strict_priority": 1 } } });
    let mut replies = Vec::new();
    for (seed, tokens, fields) in
        [(0, LONG_TOKENS, json!({})), (1, 90_000, json!({})), (2, 50_000, json!({})), (3, 99_000, urgent)]
    {
        replies.push(engine.send(seed, tokens, fields).await);
    }
    assert_eq!(engine.counts(), (1, 3));

    for _ in 0..3 {
        engine.answer_one().await;
    }
    assert_eq!(engine.seeds(), [0, 3, 2, 1]);
}

#[tokio::test]
async fn a_client_that_leaves_while_it_waits_frees_its_place() {
    let engine = HeldEngine::start("", small_steps).await;
    let _running = engine.send(0, LONG_TOKENS, json!({})).await;
    engine.send(1, 10, json!({})).await.abort();
    until(async || engine.counts() == (1, 0)).await;
    let _waiting = engine.send(2, 10, json!({})).await;
    engine.answer_one().await;
    assert_eq!(engine.seeds(), [0, 2]);
}

#[tokio::test]
async fn an_engine_that_refuses_requests_does_not_move_the_queue_into_the_other_engine() {
    let engine = HeldEngine::start_beside(1, "", small_steps).await;
    let first_engine = json!({ "nvext": { "routing_constraints": { "required_taints": ["engine-0"] } } });
    let mut replies = vec![engine.send(0, LONG_TOKENS, first_engine).await];
    let other_engine =
        json!({ "nvext": { "routing_constraints": { "preferred_taints": { "engine-1": 1.0 } } } });
    for seed in 1..5 {
        replies.push(engine.send(seed, 50_000, other_engine.clone()).await);
    }
    until(async || engine.engines.received().len() >= 5 && engine.counts() == (1, 4)).await;
    assert_eq!(engine.seeds(), [0]);
    engine.answer_one().await;
}

#[tokio::test]
async fn a_request_whose_first_token_is_late_leaves_its_engine_to_others() {
    let engine = HeldEngine::start("", small_steps).await;
    let _late = engine.send(0, 3_000, json!({})).await;
    let _next = engine.send(1, 10, json!({})).await;
    assert_eq!(engine.counts(), (1, 1));
    until(async || engine.seeds() == [0, 1]).await;
}

#[tokio::test]
async fn an_engine_that_reports_a_queue_receives_no_further_short_prompts() {
    assert_eq!(counts_after_report("9").await, (4, 1));
    assert_eq!(counts_after_report("1e30").await, (5, 0), "an absurd report is ignored");
}

/// Returns the running and the waiting requests after a fifth one has arrived for an engine that reports this queue.
async fn counts_after_report(waiting_requests: &'static str) -> (usize, usize) {
    let read_count = Arc::new(AtomicUsize::new(0));
    let reads = Arc::clone(&read_count);
    let describe = move |folder: &Path| {
        let reads = Arc::clone(&reads);
        let metrics = move || {
            reads.fetch_add(1, Ordering::Relaxed);
            std::future::ready(format!("vllm:num_requests_waiting{{engine=\"0\"}} {waiting_requests}\n"))
        };
        plain(folder).route("/metrics", get(metrics))
    };
    let engine = HeldEngine::start("", describe).await;
    let mut replies = Vec::new();
    for seed in 0..4 {
        replies.push(engine.send(seed, 10, json!({})).await);
    }
    // Health checks read the metrics too, but at most one of three reads in a row.
    until(async || engine.seeds().len() == 4).await;
    let earlier_reads = read_count.load(Ordering::Relaxed);
    until(async || read_count.load(Ordering::Relaxed) >= earlier_reads + 4).await;

    replies.push(engine.send(4, 10, json!({})).await);
    engine.counts()
}

#[tokio::test]
async fn a_stream_outlasts_the_wait_limit_with_keep_alives_while_the_engine_works() {
    let engine = HeldEngine::start("wait_limit_s = 4", small_steps).await;
    let _running = engine.send(0, LONG_TOKENS, json!({})).await;
    let Fixture { client, address, .. } = &engine.engines.gateway;

    // The first keep-alive sends the status, and is due only after the limit.
    let waiting = client.post(format!("{address}{}", PATHS[0])).json(&question(json!({}))).send().await;
    let waiting = waiting.expect("a response");
    assert_eq!((waiting.status(), engine.counts()), (StatusCode::OK, (1, 1)));
    engine.permits.add_permits(2);
    assert!(waiting.text().await.expect("a body").contains("Yes."));
}

#[tokio::test]
async fn a_prompt_that_is_too_long_gets_its_status_while_the_engine_is_busy() {
    let answer = async |request: Received| {
        if request.body["seed"] == 0 {
            std::future::pending::<()>().await;
        }
        let message = "This model's maximum context length is 300000 tokens";
        (StatusCode::BAD_REQUEST, Json(json!({ "message": message }))).into_response()
    };
    let describe = |folder: &Path| {
        let model = json!({ "id": MODEL, "root": folder, "max_model_len": LONG_TOKENS + 100_000 });
        Router::new().route("/v1/models", get(Json(json!({ "data": [model] }))))
    };
    let engines = RawEngines::start(1, "", describe, answer).await;
    let engine = HeldEngine { engines, permits: Arc::new(Semaphore::new(0)) };
    let _running = engine.send(0, LONG_TOKENS, json!({})).await;
    let _waiting = engine.send(1, 10, json!({})).await;

    let messages = json!([{ "role": "user", "content": " y".repeat(LONG_TOKENS) }]);
    let reply = engine.engines.ask(json!({ "messages": messages, "seed": 2 })).await;
    assert_eq!((reply.status, engine.seeds()), (StatusCode::BAD_REQUEST, vec![0, 2]));
}

#[tokio::test]
async fn a_stream_that_has_its_status_waits_for_the_tokens_of_its_tenant() {
    let keys = tempfile::tempdir().expect("a temporary folder");
    Fixture::write_keys(keys.path(), "a", "a");
    let settings = format!(
        "[tenants.a]\nkeys = {:?}\ntokens_per_minute = 60000\nconcurrent_requests = 1",
        keys.path().join("a")
    );
    let engine = HeldEngine::start(&settings, plain).await;
    let Fixture { client, address, .. } = &engine.engines.gateway;
    let send = |seed: u64, content: String| {
        let body = question(json!({ "seed": seed, "messages": [{ "role": "user", "content": content }] }));
        client.post(format!("{address}{}", PATHS[0])).bearer_auth("a").json(&body).send()
    };
    let _running = tokio::spawn(send(0, "Well?".into()));
    until(async || engine.seeds() == [0]).await;

    // The first keep-alive sends the status. The first prompt leaves a debt of two seconds' tokens.
    let (first, second) = tokio::join!(send(1, " x".repeat(31_000)), send(2, " y".repeat(32_000)));
    let released_at = std::time::Instant::now();
    engine.permits.add_permits(3);
    for response in [first, second] {
        let body = response.expect("a response").text().await.expect("a body");
        assert!(body.contains("Yes."), "{body}");
    }
    assert!(released_at.elapsed() >= Duration::from_secs(1), "the limit applies");
}

#[tokio::test]
async fn conversations_under_one_name_stay_on_their_own_engines() {
    let engines = RawEngines::start(3, "", plain, async |_| yes()).await;
    let message = |role: &str, content: String| json!({ "role": role, "content": content });
    let mut conversations = vec![vec![message("system", "You help.".into())]; 12];
    for turn in 0..3 {
        for (number, messages) in conversations.iter_mut().enumerate() {
            messages.push(message("user", format!("Question {turn} of {number}.")));
            let mut fields = json!({ "messages": messages, "prompt_cache_key": "shared" });
            if turn == 0 {
                fields["nvext"] = json!({ "routing_constraints": { "required_taints": [format!("engine-{}", number % 3)] } });
            }
            assert_eq!(engines.ask(fields).await.status, StatusCode::OK);
            assert_eq!(engines.last().engine, number % 3, "turn {turn} of {number}");
            messages.push(message("assistant", "Yes.".into()));
        }
    }
}
