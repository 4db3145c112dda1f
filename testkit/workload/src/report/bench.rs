//! The report format for all benchmarks: Hearth's results, each with a peer's value and a goal.

use std::fmt;
use std::io;
use std::path::Path;

use comfy_table::{CellAlignment, Table, presets};
use serde::{Serialize, Serializer};

use super::Machine;
use super::numbers::format_optional;

/// Results from one benchmark run. [`BenchReport::write_json`] writes them as JSON.
#[derive(Clone, Debug, Serialize)]
pub struct BenchReport {
    /// The command that repeats the measurement.
    pub command: String,
    /// The machine that the benchmark ran on.
    pub machine: Machine,
    /// Values that the run measured, each with its unit.
    pub figures: Vec<Figure>,
    /// Number of wrong answers, such as blocks with wrong bytes. Any value but 0 is a defect.
    pub wrong: u64,
    /// Further results, in a format of the command.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<serde_json::Value>,
}

/// One measured value, with an optional peer and an optional goal.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Figure {
    /// What was measured.
    pub name: String,
    /// Unit of the value, such as `GB/s`.
    pub unit: String,
    /// Value of Hearth; `None` if there is none, such as for a percentile without samples.
    pub ours: Option<f64>,
    /// Value of the peer; `None` if there is no peer or it could not be measured.
    pub peer: Option<f64>,
    /// Name of the peer. If it could not be measured, the reason follows.
    pub peer_name: Option<String>,
    /// `ours` divided by `peer`.
    pub ratio: Option<f64>,
    /// The goal for this result.
    pub goal: Option<Goal>,
    /// Whether the goal was reached; `None` without a goal, or if the goal needs a value that is missing.
    pub met: Option<bool>,
}

/// The goal for a result. It is serialized as text, such as `ratio >= 2`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Goal {
    /// `ours` is at least this value.
    AtLeast(f64),
    /// `ours` is at most this value.
    AtMost(f64),
    /// `ratio` is at least this value.
    RatioAtLeast(f64),
    /// `ratio` is at most this value.
    RatioAtMost(f64),
    /// `ours` is at most this much below `peer`, in the result's unit.
    WithinOfPeer(f64),
}

impl BenchReport {
    /// Creates a report of `command`, which ran on this machine.
    pub fn new(command: impl Into<String>, figures: Vec<Figure>, wrong: u64) -> Self {
        Self { command: command.into(), machine: Machine::detect(), figures, wrong, detail: None }
    }

    /// Returns true if there were no wrong answers and no goal was missed.
    pub fn passes(&self) -> bool {
        self.wrong == 0 && self.figures.iter().all(|figure| figure.met != Some(false))
    }

    /// Writes the report to `file` as indented JSON.
    ///
    /// # Errors
    /// [`io::Error`] if the file cannot be written.
    pub fn write_json(&self, file: &Path) -> io::Result<()> {
        let mut text = serde_json::to_vec_pretty(self)?;
        text.push(b'\n');
        std::fs::write(file, text)
    }

    /// Formats the results as a table for a terminal.
    pub fn table(&self) -> String {
        let mut table = Table::new();
        table.load_style(presets::UTF8_FULL_CONDENSED);
        table.set_header(["figure", "unit", "ours", "peer", "peer name", "ratio", "goal", "met"]);
        for figure in &self.figures {
            table.add_row(figure.table_row());
        }

        // The columns with numbers: ours, peer and ratio.
        for index in [2, 3, 5] {
            if let Some(column) = table.column_mut(index) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
        table.to_string()
    }
}

impl Figure {
    /// Creates a result with no peer and no goal.
    pub fn new(name: impl Into<String>, unit: impl Into<String>, ours: impl Into<Option<f64>>) -> Self {
        Self {
            name: name.into(),
            unit: unit.into(),
            ours: ours.into().and_then(finite),
            peer: None,
            peer_name: None,
            ratio: None,
            goal: None,
            met: None,
        }
    }

    /// Adds the value of the peer with which Hearth is compared, and updates `ratio` and `met`. A value that is not
    /// finite counts as missing.
    #[must_use]
    pub fn with_peer(mut self, name: impl Into<String>, value: f64) -> Self {
        self.peer = finite(value);
        self.peer_name = Some(name.into());
        self.ratio = match (self.ours, self.peer) {
            (Some(ours), Some(peer)) => finite(ours / peer),
            _ => None,
        };
        self.met = self.evaluate_goal();
        self
    }

    /// Records that the peer `name` could not be measured. The report shows the reason `why` after the peer's name.
    #[must_use]
    pub fn with_absent_peer(mut self, name: &str, why: &str) -> Self {
        self.peer_name = Some(format!("{name} (absent: {why})"));
        self
    }

    /// Sets the goal, and evaluates it into `met`. The peer may be added before or after the goal.
    #[must_use]
    pub fn with_goal(mut self, goal: Goal) -> Self {
        self.goal = Some(goal);
        self.met = self.evaluate_goal();
        self
    }

    /// Returns whether the goal is met; `None` without a goal, or if the goal needs a value that is missing.
    fn evaluate_goal(&self) -> Option<bool> {
        let is_met = match self.goal? {
            Goal::AtLeast(bound) => self.ours? >= bound,
            Goal::AtMost(bound) => self.ours? <= bound,
            Goal::RatioAtLeast(bound) => self.ratio? >= bound,
            Goal::RatioAtMost(bound) => self.ratio? <= bound,
            Goal::WithinOfPeer(distance) => self.ours? >= self.peer? - distance,
        };
        Some(is_met)
    }

    /// Returns this result's cells in [`BenchReport::table`].
    fn table_row(&self) -> [String; 8] {
        let goal = match self.goal {
            Some(goal) => goal.to_string(),
            None => "-".into(),
        };
        let met = match self.met {
            Some(true) => "yes",
            Some(false) => "NO",
            None => "-",
        };
        [
            self.name.clone(),
            self.unit.clone(),
            format_optional(self.ours),
            format_optional(self.peer),
            self.peer_name.as_deref().unwrap_or("-").into(),
            format_optional(self.ratio),
            goal,
            met.into(),
        ]
    }
}

/// Returns `None` for infinity and NaN, such as the result of a division by zero.
fn finite(value: f64) -> Option<f64> {
    value.is_finite().then_some(value)
}

impl fmt::Display for Goal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AtLeast(bound) => write!(f, "ours >= {bound}"),
            Self::AtMost(bound) => write!(f, "ours <= {bound}"),
            Self::RatioAtLeast(bound) => write!(f, "ratio >= {bound}"),
            Self::RatioAtMost(bound) => write!(f, "ratio <= {bound}"),
            Self::WithinOfPeer(distance) => write!(f, "ours >= peer - {distance}"),
        }
    }
}

impl Serialize for Goal {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_json_fields_of_a_figure_are_stable() {
        let figure = Figure::new("get", "GB/s", 3.0).with_peer("fio", 1.5).with_goal(Goal::RatioAtLeast(2.0));
        let report = BenchReport::new("hearth-bench store", vec![figure], 0);
        let json = serde_json::to_value(&report).unwrap();
        assert_eq!(
            json["figures"][0],
            serde_json::json!({
                "name": "get", "unit": "GB/s", "ours": 3.0, "peer": 1.5, "peer_name": "fio",
                "ratio": 2.0, "goal": "ratio >= 2", "met": true,
            })
        );
        assert_eq!((json["command"].as_str(), json["wrong"].as_u64()), (Some("hearth-bench store"), Some(0)));
        assert!(json["machine"]["cores"].as_u64() > Some(0));
        assert!(json.get("detail").is_none());
    }

    #[test]
    fn a_goal_may_be_given_before_or_after_the_peer() {
        let goal = Goal::WithinOfPeer(1.0);
        let met = |ours| {
            let early = Figure::new("hit", "%", ours).with_goal(goal).with_peer("bound", 96.0);
            let late = Figure::new("hit", "%", ours).with_peer("bound", 96.0).with_goal(goal);
            assert_eq!(early, late);
            early.met
        };
        assert_eq!([met(95.0), met(94.9), met(99.0)], [Some(true), Some(false), Some(true)]);
        let is_met = |goal| Figure::new("x", "ms", 5.0).with_goal(goal).met;
        assert_eq!([is_met(Goal::AtMost(5.0)), is_met(Goal::AtLeast(5.1))], [Some(true), Some(false)]);
    }

    #[test]
    fn an_absent_peer_is_named_and_fails_no_goal() {
        let figure = Figure::new("get", "GB/s", 3.0)
            .with_goal(Goal::RatioAtLeast(2.0))
            .with_absent_peer("fio", "fio is not installed");
        assert_eq!(figure.peer_name.as_deref(), Some("fio (absent: fio is not installed)"));
        assert_eq!(figure.met, None);
        assert!(BenchReport::new("x", vec![figure.clone()], 0).passes());
        assert!(!BenchReport::new("x", vec![figure], 1).passes());
        assert_eq!(Figure::new("rate", "1/s", f64::NAN).ours, None);
    }
}
