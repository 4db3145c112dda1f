//! Recorded operations and replies, stored as JSON lines.

use std::collections::BTreeMap;
use std::io::{BufRead, Write};
use std::path::Path;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::operation::{Operation, Reply};

/// The outcome of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The operation has a reply. Stored histories use other names for the variant and its field.
    #[serde(rename = "said")]
    Replied {
        /// When the reply arrived, in nanoseconds since the start of the history.
        at_ns: u64,
        /// The reply that the client received.
        #[serde(rename = "said")]
        reply: Reply,
    },
    /// The operation may have been applied at any time after its start, may still be applied, or never.
    Unknown,
}

/// One recorded operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Number of the client. A client performs one operation at a time.
    pub client: u32,
    /// Number of the object. Operations on different objects are independent.
    pub key: u64,
    /// The request that the client sent.
    pub operation: Operation,
    /// Start time, in nanoseconds since the start of the history.
    pub began_ns: u64,
    /// The reply that the client received, or that the effect of the operation is unknown.
    pub outcome: Outcome,
}

/// The first line of a history file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryHeader {
    /// The seed of clients and faults.
    pub seed: u64,
    /// Start of the history in milliseconds since 1970, by a clock that no fault changes.
    pub began_ms: u64,
    /// Whether the clocks of nodes jumped. Otherwise all nodes and the history use the same clock.
    pub clocks_jump: bool,
}

/// A complete history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History {
    /// Description of the run, stored in the first line of the history file.
    pub header: HistoryHeader,
    /// The operations, sorted by start time.
    pub records: Vec<Record>,
}

impl History {
    /// Reduces the history to what the clients knew at `end_ns`: drops the operations that started later, and makes the
    /// outcome unknown where the reply arrived later.
    pub(crate) fn truncate(&mut self, end_ns: u64) {
        self.records.retain(|record| record.began_ns <= end_ns);
        for record in &mut self.records {
            if let Outcome::Replied { at_ns, .. } = record.outcome
                && at_ns > end_ns
            {
                record.outcome = Outcome::Unknown;
            }
        }
    }

    /// Writes the history, one line for each record.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write(&self, path: &Path) -> anyhow::Result<()> {
        let file = std::fs::File::create(path).with_context(|| format!("cannot write {}", path.display()))?;
        let mut file = std::io::BufWriter::new(file);
        serde_json::to_writer(&mut file, &self.header)?;
        file.write_all(b"\n")?;
        for record in &self.records {
            serde_json::to_writer(&mut file, record)?;
            file.write_all(b"\n")?;
        }
        Ok(file.flush()?)
    }

    /// Reads a stored history.
    ///
    /// # Errors
    /// The file cannot be read or is not a history.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let file = std::fs::File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
        let mut lines = std::io::BufReader::new(file).lines();

        let first_line = lines.next().context("the file is empty")??;
        let header =
            serde_json::from_str(&first_line).context("the first line is not the header of a history")?;
        let mut records = Vec::new();
        for line in lines {
            records.push(serde_json::from_str(&line?)?);
        }
        Ok(Self { header, records })
    }
}

/// Numbers of operations of one kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct OperationCount {
    /// All operations.
    pub(crate) all: u64,
    /// Operations with a reply.
    pub(crate) answered: u64,
}

/// Returns the numbers of operations by name.
pub(crate) fn count_operations(records: &[Record]) -> BTreeMap<&'static str, OperationCount> {
    let mut operations: BTreeMap<&'static str, OperationCount> = BTreeMap::new();
    for record in records {
        let count = operations.entry(record.operation.name()).or_default();
        count.all += 1;
        if matches!(record.outcome, Outcome::Replied { .. }) {
            count.answered += 1;
        }
    }
    operations
}

/// Collects records from all clients.
#[derive(Debug)]
pub(crate) struct Recorder {
    began: Instant,
    began_ms: u64,
    records: Mutex<Vec<Record>>,
}

impl Default for Recorder {
    fn default() -> Self {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let began_ms = u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX);
        Self { began: Instant::now(), began_ms, records: Mutex::default() }
    }
}

impl Recorder {
    /// Returns the nanoseconds since the start of the history. All clients are in one process and share this clock.
    pub(crate) fn now_ns(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Records an operation after its reply or its timeout.
    pub(crate) fn record(&self, record: Record) {
        self.records.lock().push(record);
    }

    /// Returns the numbers of recorded operations by name.
    pub(crate) fn operations(&self) -> BTreeMap<&'static str, OperationCount> {
        count_operations(&self.records.lock())
    }

    /// Returns the history. Call it after all clients have ended.
    pub(crate) fn into_history(self, seed: u64, clocks_jump: bool) -> History {
        let mut records = self.records.into_inner();
        records.sort_by_key(|record| record.began_ns);
        History { header: HistoryHeader { seed, began_ms: self.began_ms, clocks_jump }, records }
    }
}
