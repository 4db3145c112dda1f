//! Tests of the router, which every node makes available.

mod cli;
pub(crate) mod engine;
mod explain;
mod hints;
mod indexer;
mod names;
mod placement;
mod revocation;
mod scale;
pub(crate) mod stored;
mod takeover;

use hearth_harness::{TIMEOUT, http_post};
use serde_json::{Value, json};

use self::engine::Engine;

/// Tokens in a block of the model "m".
const BLOCK: u32 = 16;

/// Posts JSON, and returns the status code and the body. A body that is not JSON becomes a string.
async fn post(port: u16, path: &str, request: &Value) -> (u16, Value) {
    let (code, body) =
        http_post(port, path, request.to_string().as_bytes(), TIMEOUT).await.expect("the node answers");
    (code, serde_json::from_str(&body).unwrap_or(Value::String(body)))
}

/// Registers an engine for the model "m".
async fn register(port: u16, engine: &Engine, instance: &str) {
    let request = json!({
        "type": "vLLM", "modelname": "m", "instance_id": instance, "block_size": BLOCK, "dp_rank": 0,
        "endpoint": engine.endpoint, "replay_endpoint": engine.replay_endpoint,
    });
    let (code, answer) = post(port, "/register", &request).await;
    assert_eq!((code, &answer["instance_id"]), (201, &json!(instance)), "{answer}");
}

/// Returns the tokens of these blocks of a prompt.
fn tokens(blocks: std::ops::Range<u32>) -> Vec<u32> {
    (blocks.start * BLOCK..blocks.end * BLOCK).collect()
}
