//! A value that may be unknown or stale.

use serde::{Serialize, Serializer};

/// A value in the cluster status. In JSON it is the value itself, or `null` if it is unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reading<T> {
    /// All sources of the value have responded.
    Current(T),
    /// The value is outdated, or is missing some nodes' contributions. The string gives the cause.
    Stale(T, String),
    /// There is no value. The text has the cause.
    Unknown(String),
}

impl<T> Reading<T> {
    /// Returns the value, even if it is stale.
    pub const fn value(&self) -> Option<&T> {
        match self {
            Self::Current(value) | Self::Stale(value, _) => Some(value),
            Self::Unknown(_) => None,
        }
    }

    /// Returns why the value is stale or unknown.
    pub fn caveat(&self) -> Option<&str> {
        match self {
            Self::Current(_) => None,
            Self::Stale(_, cause) | Self::Unknown(cause) => Some(cause),
        }
    }

    /// Formats the value with `format`, and adds the caveat.
    pub fn describe(&self, format: impl FnOnce(&T) -> String) -> String {
        match self {
            Self::Current(value) => format(value),
            Self::Stale(value, cause) => format!("{} ({cause})", format(value)),
            Self::Unknown(cause) => format!("unknown: {cause}"),
        }
    }
}

impl<T: Serialize> Serialize for Reading<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.value().serialize(serializer)
    }
}
