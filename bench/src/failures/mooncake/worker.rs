//! A process of `bench/peers/mooncake.py`: a storage node or a client, controlled by one line of JSON per
//! request and response.

use std::fs::File;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout};
use tokio::sync::Mutex;

use super::environment::MooncakeEnvironment;
use crate::failures::timeline::{Existence, KeyNumber, ReadOutcome};

/// Longer than any observed call. A call that takes longer ends the benchmark.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Configuration of a worker.
#[derive(Clone, Debug)]
pub(crate) struct WorkerSetup<'a> {
    pub(crate) block_bytes: usize,
    /// Size of its segment; 0 for a client without storage.
    pub(crate) segment_bytes: u64,
    /// Address of the master.
    pub(crate) master: &'a str,
    /// Folder for objects on disk, if there is one.
    pub(crate) ssd: Option<&'a Path>,
    pub(crate) variables: &'a [(String, String)],
}

/// A running worker, which executes one call at a time. The process is killed on drop.
pub(crate) struct MooncakeWorker {
    child: Child,
    pipes: Mutex<(ChildStdin, Lines<BufReader<ChildStdout>>)>,
}

/// Number of complete copies of one key, as reported by the master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaCounts {
    pub(crate) memory: u32,
    pub(crate) disk: u32,
}

impl MooncakeWorker {
    /// Starts the process and connects it to the master.
    pub(crate) async fn start(
        environment: &MooncakeEnvironment,
        setup: &WorkerSetup<'_>,
        log: &Path,
    ) -> anyhow::Result<Self> {
        let log = File::options().create(true).append(true).open(log)?;
        let mut command = environment.worker();
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log);
        command.envs(setup.variables.iter().map(|(name, value)| (name, value)));
        let mut child = command.spawn().context("cannot start a Mooncake client")?;
        let input = child.stdin.take().context("the input is not a pipe")?;
        let output = child.stdout.take().context("the output is not a pipe")?;
        let worker = Self { child, pipes: Mutex::new((input, BufReader::new(output).lines())) };
        let buffer_bytes = 64 << 20;
        let request = json!({
            "operation": "setup", "block_bytes": setup.block_bytes, "segment_bytes": setup.segment_bytes,
            "buffer_bytes": buffer_bytes, "master": setup.master, "ssd": setup.ssd,
        });
        let answer = worker.call(&request).await?;
        ensure!(answer["code"] == 0, "a Mooncake client cannot connect: {answer}");
        Ok(worker)
    }

    /// Puts keys one after another. Returns how many were stored.
    pub(crate) async fn put(&self, keys: &[KeyNumber], replicas: u32) -> anyhow::Result<usize> {
        let answer = self.call(&json!({"operation": "put", "keys": keys, "replicas": replicas})).await?;
        let codes = answer["codes"].as_array();
        Ok(codes.map_or(0, |codes| codes.iter().filter(|code| **code == 0).count()))
    }

    pub(crate) async fn exists(&self, keys: &[KeyNumber]) -> anyhow::Result<Vec<Existence>> {
        parse_existence(&self.call(&json!({"operation": "exists", "keys": keys})).await?, keys.len())
    }

    pub(crate) async fn get(&self, key: KeyNumber) -> anyhow::Result<ReadOutcome> {
        let answer = self.call(&json!({"operation": "get", "keys": [key]})).await?;
        Ok(parse_read_outcome(&answer["results"][0]))
    }

    /// Gets keys with many concurrent calls. Keys that do not arrive in time count as missing.
    pub(crate) async fn get_all(
        &self,
        keys: &[KeyNumber],
        time: Duration,
    ) -> anyhow::Result<Vec<ReadOutcome>> {
        let answer =
            self.call(&json!({"operation": "get_all", "keys": keys, "seconds": time.as_secs_f64()})).await?;
        let results: Vec<ReadOutcome> =
            answer["results"].as_array().into_iter().flatten().map(parse_read_outcome).collect();
        ensure!(results.len() == keys.len(), "wrong number of results for {} keys: {answer}", keys.len());
        Ok(results)
    }

    pub(crate) async fn copies(&self, keys: &[KeyNumber]) -> anyhow::Result<Vec<ReplicaCounts>> {
        parse_copies(&self.call(&json!({"operation": "copies", "keys": keys})).await?, keys.len())
    }

    /// Kills the process and waits for its end.
    pub(crate) async fn kill(&mut self) -> anyhow::Result<()> {
        Ok(self.child.kill().await?)
    }

    async fn call(&self, request: &Value) -> anyhow::Result<Value> {
        let mut pipes = self.pipes.lock().await;
        let (input, output) = &mut *pipes;
        let exchange = async {
            input.write_all(format!("{request}\n").as_bytes()).await?;
            output.next_line().await
        };
        let line = tokio::time::timeout(TIMEOUT, exchange).await;
        let line =
            line.with_context(|| format!("a Mooncake client does not answer to {}", request["operation"]))?;
        let line =
            line?.with_context(|| format!("a Mooncake client ended during {}", request["operation"]))?;
        serde_json::from_str(&line).with_context(|| format!("a Mooncake client sent invalid JSON: {line:?}"))
    }
}

fn parse_read_outcome(answer: &Value) -> ReadOutcome {
    match answer.as_str() {
        Some("right") => ReadOutcome::Correct,
        Some("wrong") => ReadOutcome::Wrong,
        _ => ReadOutcome::Missing,
    }
}

/// A failed call gives no information about existence.
fn parse_existence(answer: &Value, count: usize) -> anyhow::Result<Vec<Existence>> {
    let Some(codes) = answer["codes"].as_array() else { return Ok(vec![Existence::Unknown; count]) };
    ensure!(codes.len() == count, "{} results for {count} keys", codes.len());
    let to_existence = |code: &Value| match code.as_i64() {
        Some(1) => Existence::Yes,
        Some(0) => Existence::No,
        _ => Existence::Unknown,
    };
    Ok(codes.iter().map(to_existence).collect())
}

fn parse_copies(answer: &Value, count: usize) -> anyhow::Result<Vec<ReplicaCounts>> {
    let of = |tier: &str| -> Vec<u32> {
        let counts = answer[tier].as_array().into_iter().flatten();
        counts.map(|count| count.as_u64().unwrap_or(0) as u32).collect()
    };
    let (memory, disk) = (of("memory"), of("disk"));
    if memory.is_empty() && disk.is_empty() {
        return Ok(vec![ReplicaCounts { memory: 0, disk: 0 }; count]);
    }
    ensure!(
        memory.len() == count && disk.len() == count,
        "wrong number of results for {count} keys: {answer}"
    );
    Ok(memory.into_iter().zip(disk).map(|(memory, disk)| ReplicaCounts { memory, disk }).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_call_reports_no_key_as_existing() {
        let failed = json!({"error": "RuntimeError: no master", "seconds": 1.0});
        assert_eq!(parse_existence(&failed, 2).unwrap(), [Existence::Unknown; 2]);
        assert_eq!(parse_copies(&failed, 1).unwrap(), [ReplicaCounts { memory: 0, disk: 0 }]);
        let codes = json!({"codes": [1, 0, -1, -800]});
        let existence = parse_existence(&codes, 4).unwrap();
        assert_eq!(existence, [Existence::Yes, Existence::No, Existence::Unknown, Existence::Unknown]);
    }

    #[test]
    fn answers_with_a_wrong_number_of_keys_are_rejected() {
        assert!(parse_existence(&json!({"codes": [1]}), 2).is_err());
        assert!(parse_copies(&json!({"memory": [1, 1], "disk": [0]}), 2).is_err());
    }
}
