//! The result of one check.

use std::fmt;

use serde::Serialize;

/// Number of items that a message names. A large cluster can have hundreds with the same problem.
const LISTED_MAX: usize = 8;

/// What a check found. Warnings and errors always have a fix.
#[derive(Debug, Serialize)]
pub(super) struct Finding {
    /// Name of the check. Scripts depend on it.
    check: &'static str,
    pub(super) level: Level,
    message: String,
    fix: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Level {
    Ok,
    /// The check does not apply, or its facts are unavailable.
    Skipped,
    /// Hearth works, but more slowly or with a risk.
    Warning,
    /// A node does not start or does not serve.
    Error,
}

impl Finding {
    pub(super) fn ok(check: &'static str, message: impl Into<String>) -> Self {
        Self { check, level: Level::Ok, message: message.into(), fix: None }
    }

    pub(super) fn skipped(check: &'static str, reason: impl Into<String>) -> Self {
        Self { check, level: Level::Skipped, message: reason.into(), fix: None }
    }

    pub(super) fn warning(check: &'static str, message: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { check, level: Level::Warning, message: message.into(), fix: Some(fix.into()) }
    }

    pub(super) fn error(check: &'static str, message: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { check, level: Level::Error, message: message.into(), fix: Some(fix.into()) }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = match self.level {
            Level::Ok => "ok",
            Level::Skipped => "skipped",
            Level::Warning => "WARNING",
            Level::Error => "ERROR",
        };
        write!(f, "{level:<8} {:<14} {}", self.check, self.message)?;
        self.fix.iter().try_for_each(|fix| write!(f, "\n{:<23} fix: {fix}", ""))
    }
}

/// Joins items for a message; `None` if there are none.
pub(super) fn list(items: impl IntoIterator<Item = String>) -> Option<String> {
    let items: Vec<String> = items.into_iter().collect();
    match items.len() {
        0 => None,
        1..=LISTED_MAX => Some(items.join(", ")),
        count => Some(format!("{} and {} more", items[..LISTED_MAX].join(", "), count - LISTED_MAX)),
    }
}

/// Asserts that a finding has this level and contains `text`, and that no other finding is a warning or an error.
#[cfg(test)]
#[track_caller]
pub(super) fn assert_only(findings: impl IntoIterator<Item = Finding>, level: Level, text: &str) {
    let is_expected = |finding: &Finding| finding.level == level && finding.to_string().contains(text);
    let (expected, others): (Vec<_>, Vec<_>) = findings.into_iter().partition(is_expected);
    assert!(!expected.is_empty(), "no {level:?} with {text:?} in {others:#?}");
    assert!(others.iter().all(|finding| finding.fix.is_none()), "besides {text:?}: {others:#?}");
}
