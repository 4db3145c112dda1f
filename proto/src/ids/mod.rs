//! Identifiers and counters. Each has its own type, so that the compiler finds mix-ups.

mod cluster;

use std::fmt;
use std::str::FromStr;

pub use self::cluster::{ClusterLabel, ClusterName, WrongCluster};
use crate::hex;

/// A value that is not a valid identifier.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what} must be {expected}, got {given:?}")]
pub struct IdError {
    /// The kind of identifier that was expected.
    pub what: &'static str,
    /// The form that it must have.
    pub expected: &'static str,
    /// The value found, cut to 96 characters.
    pub given: String,
}

impl IdError {
    pub(crate) fn new(what: &'static str, expected: &'static str, given: &str) -> Self {
        Self { what, expected, given: given.chars().take(96).collect() }
    }
}

macro_rules! counter {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash,
            serde::Serialize, serde::Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

counter! {
    /// A node of the cluster. The control group assigns each id once and never reuses it. Zero means no node.
    NodeId(u64)
}
counter! {
    /// The registration number of a node. Each registration gets a higher number, which invalidates what the node
    /// reported before.
    Incarnation(u64)
}

impl Incarnation {
    /// The value with which a get accepts blocks from any node incarnation.
    pub const ANY: Self = Self(0);
}

counter! {
    /// A Raft group: 0 is the control group, 1 and above hold the directory.
    GroupId(u32)
}
counter! {
    /// The number of one write to one slot, never repeated within a store. It reveals a read from a slot that was
    /// reused.
    Generation(u64)
}
counter! {
    /// A tenant. Servers derive it from the caller's certificate. Only operators and nodes may name another one.
    NamespaceId(u32)
}
counter! {
    /// A position in the log of one Raft group.
    LogIndex(u64)
}

impl GroupId {
    /// The control group: nodes, engines, namespaces, pins and the policy.
    pub const CONTROL: Self = Self(0);
    /// The first directory group.
    pub const DIRECTORY: Self = Self(1);
}

impl NamespaceId {
    /// The namespace for callers that present no certificate, or one that names no tenant.
    pub const DEFAULT: Self = Self(0);
    /// The default namespace's name.
    pub const DEFAULT_NAME: &str = "default";
    /// The gRPC or HTTP header in which a caller names the call's namespace.
    pub const HEADER: &str = "hearth-namespace";
}

/// Defines an id of 16 bytes, whose text form has 32 hexadecimal digits.
macro_rules! id_of_16_bytes {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
        )]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(pub [u8; 16]);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&hex::encode(&self.0))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl FromStr for $name {
            type Err = IdError;

            fn from_str(text: &str) -> Result<Self, IdError> {
                hex::decode_array(text)
                    .map(Self)
                    .ok_or_else(|| IdError::new($what, "32 hexadecimal digits", text))
            }
        }

        impl TryFrom<String> for $name {
            type Error = IdError;

            fn try_from(text: String) -> Result<Self, IdError> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(id: $name) -> Self {
                id.to_string()
            }
        }

        impl TryFrom<&[u8]> for $name {
            type Error = IdError;

            fn try_from(bytes: &[u8]) -> Result<Self, IdError> {
                bytes.try_into().map(Self).map_err(|_| IdError::new($what, "16 bytes", &hex::encode(bytes)))
            }
        }
    };
}

id_of_16_bytes! {
    /// The identity of a cluster: 16 bytes, chosen when the cluster is formed.
    ///
    /// Its text form has 32 hexadecimal digits.
    ClusterId, "a cluster id"
}

id_of_16_bytes! {
    /// Distinguishes clusters with the same id: 16 bytes, regenerated when a cluster is formed, and when it is recovered
    /// after losing its majority. Nodes in different epochs refuse each other's messages.
    ///
    /// The first epoch equals the cluster id unless an operator chose that id.
    ///
    /// *Shapes*: six bytes with the formation time, big-endian, then ten random bytes. Older clusters sort first.
    ClusterEpoch, "a cluster epoch"
}

impl ClusterEpoch {
    /// Creates an epoch from the time at which the cluster was formed, in milliseconds since 1970. The time replaces the
    /// first six bytes of `random`.
    pub fn new(formed_at_ms: u64, mut random: [u8; 16]) -> Self {
        random[..6].copy_from_slice(&formed_at_ms.to_be_bytes()[2..]);
        Self(random)
    }

    /// When the cluster was formed, in milliseconds since 1970. A recovery keeps this time.
    pub fn formed_at_ms(self) -> u64 {
        let mut time = [0; 8];
        time[2..].copy_from_slice(&self.0[..6]);
        u64::from_be_bytes(time)
    }
}

id_of_16_bytes! {
    /// Identifies a request in the logs and traces of engines, clients and nodes. It is the W3C Trace Context trace id.
    TraceId, "a trace id"
}

/// The trace that a call belongs to. Its text form is the `traceparent` header value.
///
/// *Source*: W3C Trace Context, section 3.2.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceParent {
    /// The trace; not zero.
    pub trace_id: TraceId,
    /// The span of the caller, or [`Self::NO_SPAN`]; not zero.
    pub span_id: [u8; 8],
    /// Whether the caller records the trace.
    pub is_sampled: bool,
}

impl TraceParent {
    /// The version that the standard forbids.
    const INVALID_VERSION: u8 = 0xff;
    /// The flag of a trace that the caller records.
    const SAMPLED_FLAG: u8 = 1;
    /// The header name in HTTP and gRPC.
    pub const HEADER: &str = "traceparent";
    /// The span id of a caller that only has an id and records no spans. The receiver then decides about sampling.
    pub const NO_SPAN: [u8; 8] = [0xff; 8];

    /// Returns the trace of a caller that has a trace id, but records no spans. The receiver then decides about sampling.
    pub const fn without_span(trace_id: TraceId) -> Self {
        Self { trace_id, span_id: Self::NO_SPAN, is_sampled: false }
    }

    /// Whether the caller has a span.
    pub fn has_span(&self) -> bool {
        self.span_id != Self::NO_SPAN
    }

    /// Whether neither the trace id nor the span id is zero, as W3C Trace Context requires.
    pub fn is_valid(&self) -> bool {
        self.trace_id.0 != [0; 16] && self.span_id != [0; 8]
    }

    /// Parses a `traceparent` header, which has the form `version-trace_id-span_id-flags` in hexadecimal digits. Returns
    /// `None` if the text is not valid.
    fn parse_header(text: &str) -> Option<Self> {
        let mut fields = text.split('-');
        let [version] = hex::decode_array(fields.next()?)?;
        let trace_id = TraceId(hex::decode_array(fields.next()?)?);
        let span_id = hex::decode_array(fields.next()?)?;
        let [flags] = hex::decode_array(fields.next()?)?;

        if version == Self::INVALID_VERSION {
            return None;
        }
        // Only later versions may append fields.
        if version == 0 && fields.next().is_some() {
            return None;
        }
        let trace = Self { trace_id, span_id, is_sampled: flags & Self::SAMPLED_FLAG != 0 };
        trace.is_valid().then_some(trace)
    }
}

impl fmt::Display for TraceParent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flags = if self.is_sampled { Self::SAMPLED_FLAG } else { 0 };
        write!(f, "00-{}-{}-{flags:02x}", self.trace_id, hex::encode(&self.span_id))
    }
}

impl FromStr for TraceParent {
    type Err = IdError;

    fn from_str(text: &str) -> Result<Self, IdError> {
        let expected = "like 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        Self::parse_header(text).ok_or_else(|| IdError::new("a traceparent", expected, text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_parents_follow_the_w3c_format() {
        let (trace, span) = ("0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331");
        let read = |text: &str| text.parse::<TraceParent>().map(|parent| parent.to_string()).ok();
        for (text, flags) in [
            (format!("00-{trace}-{span}-01"), Some("01")),
            (format!("00-{trace}-{span}-02"), Some("00")),
            (format!("01-{trace}-{span}-03-more"), Some("01")),
            (format!("00-{trace}-{span}-01-more"), None),
            (format!("ff-{trace}-{span}-01"), None),
            (format!("00-{trace}-{span}"), None),
            (format!("00-{trace}-0000000000000000-01"), None),
            (format!("00-{}-{span}-01", "0".repeat(32)), None),
        ] {
            assert_eq!(read(&text), flags.map(|flags| format!("00-{trace}-{span}-{flags}")), "{text}");
        }
    }

    #[test]
    fn cluster_ids_round_trip_through_text() {
        let id = ClusterId([0xab; 16]);
        assert_eq!(id.to_string().parse::<ClusterId>(), Ok(id));
        for bad in ["", "ab", "zz", &"g".repeat(32), &"a".repeat(33)] {
            assert!(bad.parse::<ClusterId>().is_err(), "{bad} was accepted");
        }
    }
}
