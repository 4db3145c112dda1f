//! An engine for tests of real agents, which calls tools in a given order.
//!
//! Usage: `scripted_engine PORT FOLDER STEPS [WINDOW]`. Each line of the file STEPS is a JSON object with arguments by the name
//! of a tool. The n-th answer in a conversation calls the first of these tools that the agent offers. After the last step, and
//! without tools, the answer is a text. With the size of a context WINDOW, the engine uses the tokenizer and the template that
//! are in FOLDER.

#[path = "mod.rs"]
mod scripted;

use std::path::Path;

use anyhow::Context;
use scripted::ScriptedEngine;
use serde_json::{Map, Value};
use tokenizers::Tokenizer;

const USAGE: &str = "usage: scripted_engine PORT FOLDER STEPS [WINDOW]";
const DONE: &str = "All steps are done.";
/// Precedes the number of a step in its answer. Summaries repeat it, so that the steps continue after a compaction.
const STEP_MARK: &str = "This is step number ";
/// A part of the request with which Claude Code compacts a conversation. That of Codex offers no tools.
const SUMMARY_REQUEST: &str = "create a detailed summary";

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let port = arguments.next().context(USAGE)?.parse()?;
    let folder = arguments.next().context(USAGE)?;
    let steps_file = arguments.next().context(USAGE)?;

    let steps = std::fs::read_to_string(steps_file)?;
    let steps: Vec<Map<String, Value>> = steps.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    let answer = move |prompt: &str| Ok(answer(prompt, &steps));
    let folder = Path::new(&folder);
    let _engine = match arguments.next() {
        Some(window) => {
            let tokenizer =
                Tokenizer::from_file(folder.join("tokenizer.json")).map_err(anyhow::Error::from_boxed)?;
            ScriptedEngine::start_with(folder, Some(tokenizer), window.parse()?, port, answer).await
        }
        None => ScriptedEngine::start(folder, port, answer).await,
    };
    std::future::pending().await
}

/// Returns what the model generates for a prompt.
fn answer(prompt: &str, steps: &[Map<String, Value>]) -> String {
    let step_numbers =
        prompt.split(STEP_MARK).skip(1).filter_map(|rest| rest.split_once('.')?.0.parse::<usize>().ok());
    let done_count = step_numbers.max().unwrap_or(0);
    // The summary of a finished task has only this text.
    let is_finished = done_count >= steps.len() || prompt.contains(DONE);
    if is_finished {
        let text =
            if prompt.contains(SUMMARY_REQUEST) { format!("<summary>{DONE}</summary>") } else { DONE.into() };
        return format!("<think>Nothing is left.</think>{text}");
    }
    let step = &steps[done_count];
    match step.iter().find(|(name, _)| prompt.contains(&format!("\"name\": \"{name}\""))) {
        Some((name, arguments)) if prompt.contains("<tools>") && !prompt.contains(SUMMARY_REQUEST) => {
            let call = format!("{{\"name\": \"{name}\", \"arguments\": {arguments}}}");
            let number = done_count + 1;
            format!("<think>The next step.</think>{STEP_MARK}{number}.<tool_call>\n{call}\n</tool_call>")
        }
        _ if done_count > 0 => {
            format!("<think>A summary.</think><summary>{STEP_MARK}{done_count}.</summary>")
        }
        _ => format!("<think>No tool is offered.</think>{DONE}"),
    }
}
