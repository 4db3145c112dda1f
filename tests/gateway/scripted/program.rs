//! An engine for tests of real agents, which calls tools in a given order.
//!
//! Usage: `scripted_engine PORT FOLDER STEPS`. Each line of the file STEPS is a JSON object with arguments by the name of a
//! tool. The n-th answer to a prompt calls the first of these tools that the agent offers. After the last step, and without
//! tools, the answer is a text.

#[path = "mod.rs"]
mod scripted;

use std::path::Path;

use anyhow::Context;
use scripted::ScriptedEngine;
use serde_json::{Map, Value};

const USAGE: &str = "usage: scripted_engine PORT FOLDER STEPS";

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let port = arguments.next().context(USAGE)?.parse()?;
    let folder = arguments.next().context(USAGE)?;
    let steps_file = arguments.next().context(USAGE)?;

    let steps = std::fs::read_to_string(steps_file)?;
    let steps: Vec<Map<String, Value>> = steps.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    let (_engine, _port) =
        ScriptedEngine::start(Path::new(&folder), port, move |prompt: &str| Ok(answer(prompt, &steps))).await;
    std::future::pending().await
}

/// Returns what the model generates for a prompt.
fn answer(prompt: &str, steps: &[Map<String, Value>]) -> String {
    // Each earlier step has left the result of one tool in the prompt.
    let step_index = prompt.matches("<tool_response>").count();
    if let Some(step) = steps.get(step_index) {
        for (name, arguments) in step {
            let is_offered = prompt.contains(&format!("\"name\": \"{name}\""));
            if is_offered {
                let call = format!("{{\"name\": \"{name}\", \"arguments\": {arguments}}}");
                return format!("<think>The next step.</think>One moment.<tool_call>\n{call}\n</tool_call>");
            }
        }
    }
    "<think>Nothing is left.</think>All steps are done.".into()
}
