//! Parsers for the fields that several services share: deadline, namespace, block keys and pin ids.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use hearth_proto::limits::{CALL_DEADLINE_MS_DEFAULT, CALL_DEADLINE_MS_MAX, CHAIN_BLOCKS_MAX};
use hearth_proto::{BlockKey, NamespaceId, Urgency};
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::status::malformed;

/// The part of a call's time that is reserved for sending the response.
const RESPONSE_MARGIN: Duration = Duration::from_millis(20);
/// Largest number of digits in a gRPC timeout.
const TIMEOUT_DIGITS_MAX: usize = 8;

/// The caller's namespace. Authorization adds it to the request extensions.
#[derive(Debug, Clone, Copy)]
pub struct CallerNamespace(pub NamespaceId);

/// Permission to list objects in all namespaces. Authorization adds it to the request extensions.
#[derive(Debug, Clone, Copy)]
pub struct AllNamespaces;

/// The caller's source address. Authorization adds it to the request extensions.
#[derive(Debug, Clone, Copy)]
pub struct CallerAddress(pub IpAddr);

/// Returns a call's namespace: the one in a tenant's certificate, the one that an operator or a node has named, or else the
/// default namespace.
pub fn namespace_of<T>(request: &tonic::Request<T>) -> NamespaceId {
    match request.extensions().get() {
        Some(&CallerNamespace(namespace)) => namespace,
        None => NamespaceId::DEFAULT,
    }
}

/// Returns the time by which the node must respond to a call, so that the response reaches the caller before its deadline
/// (INV-DEADLINE).
pub fn deadline_of(metadata: &MetadataMap) -> Instant {
    Instant::now() + time_limit_of(metadata)
}

/// Returns the time until which a call waits for the latest state. After that it can still respond with the local state.
pub fn refresh_deadline_of(metadata: &MetadataMap) -> Instant {
    Instant::now() + time_limit_of(metadata) / 2
}

/// Returns the time that a call has on this node: the caller's timeout, minus the response margin.
fn time_limit_of(metadata: &MetadataMap) -> Duration {
    let header = metadata.get("grpc-timeout").and_then(|value| value.to_str().ok());
    let timeout = match header.and_then(parse_timeout) {
        Some(requested) => requested.min(Duration::from_millis(CALL_DEADLINE_MS_MAX)),
        None => Duration::from_millis(CALL_DEADLINE_MS_DEFAULT),
    };
    // The whole margin would leave a short call no time at all.
    let margin = RESPONSE_MARGIN.min(timeout / 4);
    timeout - margin
}

/// Parses a gRPC timeout: up to eight digits and a unit.
///
/// *Source*: gRPC over HTTP/2, "Timeout".
fn parse_timeout(text: &str) -> Option<Duration> {
    let digit_count = text.len().checked_sub(1)?;
    if digit_count > TIMEOUT_DIGITS_MAX {
        return None;
    }
    let (digits, unit) = text.split_at_checked(digit_count)?;
    let count: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(count * 3_600),
        "M" => Duration::from_secs(count * 60),
        "S" => Duration::from_secs(count),
        "m" => Duration::from_millis(count),
        "u" => Duration::from_micros(count),
        "n" => Duration::from_nanos(count),
        _ => return None,
    })
}

/// Parses a block key.
pub fn key_of(bytes: &[u8]) -> Result<BlockKey, Status> {
    BlockKey::try_from(bytes).map_err(|error| malformed(error.to_string()))
}

/// Parses a call's keys and checks that there are at least `min_count`.
pub fn keys_of(keys: &[impl AsRef<[u8]>], min_count: usize) -> Result<Vec<BlockKey>, Status> {
    let count = keys.len();
    if !(min_count..=CHAIN_BLOCKS_MAX).contains(&count) {
        return Err(malformed(format!(
            "a call can name {min_count} to {CHAIN_BLOCKS_MAX} blocks, not {count}; split the chain"
        )));
    }
    keys.iter().map(|key| key_of(key.as_ref())).collect()
}

/// Parses a pin id, which the caller chooses.
pub fn pin_id_of(bytes: &[u8]) -> Result<[u8; 16], Status> {
    bytes.try_into().map_err(|_| malformed(format!("a pin id must have 16 bytes, not {}", bytes.len())))
}

/// Parses a numeric urgency.
///
/// # Errors
/// `InvalidArgument` for an unknown number.
pub fn urgency_of(number: u32) -> Result<Urgency, Status> {
    let urgency = u8::try_from(number).ok().and_then(Urgency::from_wire);
    urgency.ok_or_else(|| malformed(format!("there is no urgency {number}; use 0, 1 or 2")))
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn call_deadline_leaves_time_for_the_response() {
        for (text, time) in [
            ("2S", Some(Duration::from_secs(2))),
            ("1500m", Some(Duration::from_millis(1_500))),
            ("99999999u", Some(Duration::from_micros(99_999_999))),
            ("3M", Some(Duration::from_secs(180))),
            ("", None),
            ("S", None),
            ("5", None),
            ("-5m", None),
            ("123456789m", None),
            ("5\u{e4}", None),
        ] {
            assert_eq!(parse_timeout(text), time, "{text:?}");
        }
        for (text, limit_ms) in [("1S", 980), ("4m", 3), ("99999999H", 599_980), ("soon", 1_980)] {
            let mut metadata = MetadataMap::new();
            metadata.insert("grpc-timeout", text.parse().expect("ascii"));
            assert_eq!(time_limit_of(&metadata), Duration::from_millis(limit_ms), "{text}");
        }
    }

    #[test]
    fn oversized_chain_or_truncated_key_is_refused() {
        let keys = vec![vec![1_u8; 32]; CHAIN_BLOCKS_MAX + 1];
        let refused = keys_of(&keys, 1).expect_err("one too many");
        assert_eq!(refused.code(), Code::InvalidArgument);
        assert!(refused.message().contains("4097; split the chain"), "{}", refused.message());
        assert_eq!(keys_of(&keys[1..], 1).map(|keys| keys.len()).ok(), Some(CHAIN_BLOCKS_MAX));
        assert_eq!(keys_of(&keys[..0], 0).map(|keys| keys.len()).ok(), Some(0));
        for bad in [&keys[..0], &[vec![1_u8; 31]]] {
            assert_eq!(keys_of(bad, 1).map_err(|status| status.code()), Err(Code::InvalidArgument));
        }
        assert!(pin_id_of(&[1; 16]).is_ok() && pin_id_of(&[1; 17]).is_err());
    }
}
