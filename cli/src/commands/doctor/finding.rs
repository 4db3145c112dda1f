//! The result of one check.

use std::fmt;

use hearth_proto::v1;
pub(super) use hearth_server::findings::list;
use hearth_text::name::escape;
use serde::Serialize;

/// What a check found. Warnings and errors always have a fix.
#[derive(Debug, Serialize)]
pub(super) struct Finding {
    /// Name of the check. Scripts depend on it.
    pub(super) check: String,
    /// The code of a finding that the nodes have reported.
    #[serde(skip_serializing_if = "Option::is_none")]
    code: Option<String>,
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
        Self { check: check.into(), code: None, level: Level::Ok, message: message.into(), fix: None }
    }

    pub(super) fn skipped(check: &'static str, reason: impl Into<String>) -> Self {
        Self { check: check.into(), code: None, level: Level::Skipped, message: reason.into(), fix: None }
    }

    pub(super) fn warning(check: &'static str, message: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            check: check.into(),
            code: None,
            level: Level::Warning,
            message: message.into(),
            fix: Some(fix.into()),
        }
    }

    pub(super) fn error(check: &'static str, message: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            check: check.into(),
            code: None,
            level: Level::Error,
            message: message.into(),
            fix: Some(fix.into()),
        }
    }
}

impl From<v1::Finding> for Finding {
    fn from(reported: v1::Finding) -> Self {
        Self {
            check: reported.check,
            code: Some(reported.code),
            level: if reported.is_error { Level::Error } else { Level::Warning },
            message: format!("{}: {}", reported.title, reported.facts),
            fix: Some(reported.fix),
        }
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
        write!(f, "{level:<8} {:<14} {}", self.check, escape(&self.message))?;
        if let Some(fix) = &self.fix {
            // The fix starts below the message.
            write!(f, "\n{:<23} fix: {}", "", escape(fix))?;
        }
        Ok(())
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
