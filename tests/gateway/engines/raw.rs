//! Fake engines that respond with arbitrary bytes, and the routes with which vLLM and SGLang describe themselves.

use std::convert::Infallible;

use axum::http::HeaderMap;

use super::*;

/// A request that an engine has received.
#[derive(Clone)]
pub(super) struct Received {
    pub(super) engine: usize,
    pub(super) rank: Option<String>,
    pub(super) body: Value,
}

impl Received {
    pub(super) fn is_probe(&self) -> bool {
        self.body["max_tokens"] == 1
    }
}

/// A gateway whose engines answer with any bytes.
pub(super) struct RawEngines {
    pub(super) gateway: Fixture,
    pub(super) received: Arc<Mutex<Vec<Received>>>,
}

impl RawEngines {
    /// `describe` returns the routes with which an engine describes itself, for the folder of the model.
    pub(super) async fn start<F: Future<Output = Response> + Send + 'static>(
        count: usize,
        settings: &str,
        describe: impl Fn(&Path) -> Router,
        answer: impl Fn(Received) -> F + Clone + Send + Sync + 'static,
    ) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        // The engine is started only because it writes the files of the model.
        ScriptedEngine::start(folder.path(), 0, call_twice).await;
        let (received, mut addresses) = (Arc::<Mutex<Vec<Received>>>::default(), Vec::new());
        for engine in 0..count {
            let (received, answer) = (Arc::clone(&received), answer.clone());
            let complete = move |headers: HeaderMap, Json(body): Json<Value>| {
                let rank =
                    headers.get("x-data-parallel-rank").map(|rank| rank.to_str().expect("text").into());
                let request = Received { engine, rank, body };
                received.lock().push(request.clone());
                answer(request)
            };
            let url = listen(
                describe(folder.path())
                    .route("/v1/completions", post(complete.clone()))
                    .route(PATHS[0], post(complete)),
            )
            .await;
            addresses.push(format!("engine-{engine}={url}"));
        }
        Self { gateway: Fixture::serve(folder, Vec::new(), addresses, settings).await, received }
    }

    pub(super) fn received(&self) -> Vec<Received> {
        self.received.lock().clone()
    }

    pub(super) fn last(&self) -> Received {
        self.received().pop().expect("a request")
    }

    pub(super) async fn ask(&self, fields: Value) -> Reply {
        self.gateway.ask(PATHS[0], &question(fields)).await
    }
}

pub(super) async fn listen(routes: Router) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("a bound socket"));
    tokio::spawn(async move { axum::serve(listener, routes).await });
    url
}

pub(super) fn question(mut fields: Value) -> Value {
    let messages = json!([{ "role": "user", "content": "Well?" }]);
    let defaults = [("model", json!(MODEL)), ("messages", messages), ("stream", true.into())];
    for (name, value) in defaults {
        fields.as_object_mut().expect("an object").entry(name).or_insert(value);
    }
    fields
}

/// Returns a streamed request in the protocol of `path`.
pub(super) fn question_for(path: &str) -> Value {
    if path == PATHS[1] {
        return json!({ "model": MODEL, "input": "Well?", "stream": true });
    }
    question(json!({}))
}

pub(super) fn events(events: &[Value]) -> Response {
    let events = events.iter().map(|event| format!("data: {event}\n\n"));
    events.chain(["data: [DONE]\n\n".into()]).collect::<String>().into_response()
}

pub(super) fn yes() -> Response {
    events(&[json!({ "choices": [{ "delta": { "content": "Yes." }, "finish_reason": "stop" }] })])
}

pub(super) fn error_event(code: u16) -> Response {
    events(&[json!({ "error": { "message": "the engine's words", "code": code } })])
}

pub(super) fn endless(part: String) -> Body {
    Body::from_stream(futures::stream::repeat(Ok::<_, Infallible>(axum::body::Bytes::from(part))))
}

pub(super) fn plain(folder: &Path) -> Router {
    let model = json!({ "id": MODEL, "root": folder, "max_model_len": 1 << 20 });
    Router::new().route("/v1/models", get(Json(json!({ "data": [model] }))))
}

/// vLLM with the second half of four ranks, as with `--data-parallel-hybrid-lb`.
pub(super) fn vllm(folder: &Path) -> Router {
    let cache = |rank| {
        format!(
            "vllm:cache_config_info{{_block_size_resolved=\"True\",block_size=\"16\",\
             effective_attention_block_size=\"32\",engine=\"{rank}\",hash_block_size=\"None\"}} 1.0\n"
        )
    };
    let sources = json!({
        "2": { "endpoint": "tcp://*:2", "replay_endpoint": "tcp://*:12" },
        "3": { "endpoint": "tcp://127.0.0.3:3", "replay_endpoint": null },
    });
    plain(folder).route("/kv_event_sources", get(Json(sources))).route("/metrics", get(cache(2) + &cache(3)))
}

/// SGLang with two ranks, `--served-model-name` and an adapter.
pub(super) fn sglang(folder: &Path) -> Router {
    let models = json!({ "data": [
        { "id": MODEL, "owned_by": "sglang", "root": MODEL, "parent": null, "max_model_len": 1 << 20 },
        { "id": "tuned", "owned_by": "sglang", "root": "/lora", "parent": MODEL, "max_model_len": null },
    ] });
    let info = json!({ "tokenizer_path": folder, "enable_priority_scheduling": true, "dp_size": 1, "attn_dp_size": 2, "kv_events": {
        "publisher": "zmq", "endpoint_host": "*", "endpoint_port_base": 2, "replay_endpoint_port_base": 12,
        "topic": "", "block_size": 64, "dp_size": 2,
    } });
    Router::new().route("/v1/models", get(Json(models))).route("/server_info", get(Json(info)))
}
