//! Clock synchronization on this host, and each node's clock offset from it.
//!
//! The metadata plane tolerates wrong clocks. Certificates and the order of log events depend on them.

use std::time::{Duration, SystemTime};

use hearth_client::Tls;
use hearth_proto::v1::ListNodesRequest;
use hearth_proto::v1::directory_client::DirectoryClient;

use super::finding::{Finding, list};

/// Largest offset without a warning. The `Date` header has whole seconds, and servers cache it for one more.
const OFFSET_SECONDS_MAX: u64 = 2;
const FIX: &str = "enable NTP: `timedatectl set-ntp true`, or install chrony and check `chronyc tracking`";

/// Whether the kernel considers its clock synchronized, by any NTP or PTP service.
#[derive(Debug, Clone, Copy)]
pub(super) enum Synchronization {
    Synchronized,
    NotSynchronized,
    /// `timedatectl` did not respond, as on a host without systemd.
    Unknown,
}

impl Synchronization {
    pub(super) fn finding(self) -> Finding {
        match self {
            Self::Synchronized => Finding::ok("clock", "this host's clock is synchronized"),
            Self::NotSynchronized => Finding::warning("clock", "this host's clock is not synchronized", FIX),
            Self::Unknown => Finding::skipped("clock", "`timedatectl` does not work here, as in a container"),
        }
    }
}

/// Asks `timedatectl` whether the clock of this host is synchronized.
pub(super) async fn read_synchronization(timeout: Duration) -> Synchronization {
    let mut command = tokio::process::Command::new("timedatectl");
    command.args(["show", "--property=NTPSynchronized", "--value"]).kill_on_drop(true);
    let Ok(Ok(output)) = tokio::time::timeout(timeout, command.output()).await else {
        return Synchronization::Unknown;
    };

    if !output.status.success() {
        Synchronization::Unknown
    } else if output.stdout.starts_with(b"yes") {
        Synchronization::Synchronized
    } else {
        Synchronization::NotSynchronized
    }
}

/// Returns the clock offset in seconds between the node at `address` and this host: positive if the node is ahead, negative
/// if it is behind. The node's time is the `Date` header of a gRPC response. Returns `None` if the call fails or has no such
/// header.
pub(super) async fn measure_offset(address: &str, tls: Option<&Tls>) -> Option<i64> {
    let endpoint = hearth_tls::grpc_endpoint(address).ok()?;
    let channel = hearth_tls::connect_grpc(&endpoint, tls).await.ok()?;

    let sent = SystemTime::now();
    let response = DirectoryClient::new(channel).list_nodes(ListNodesRequest::default()).await.ok()?;
    let received = SystemTime::now();

    let header = response.metadata().get("date")?.to_str().ok()?;
    let date = httpdate::parse_http_date(header).ok()?;
    Some(least_offset_seconds(sent, date, received))
}

/// Computes a node's clock offset from the `date` in its response; positive if the node is ahead. `sent` and `received` are
/// the request and response times on this host. Only the distance between `date` and that interval counts, so that a slow
/// response does not look like clock skew.
fn least_offset_seconds(sent: SystemTime, date: SystemTime, received: SystemTime) -> i64 {
    // Both are zero if the date is within the time of the call.
    let ahead = date.duration_since(received).unwrap_or_default();
    let behind = sent.duration_since(date).unwrap_or_default();
    ahead.as_secs() as i64 - behind.as_secs() as i64
}

/// Reports the nodes whose clocks differ from this host's. `offsets` has each responding node's name and offset in seconds.
pub(super) fn skew_finding(offsets: &[(String, i64)]) -> Finding {
    if offsets.is_empty() {
        return Finding::skipped("clock-skew", "no node reported its time");
    }

    let skewed = offsets.iter().filter(|(_, seconds)| seconds.unsigned_abs() > OFFSET_SECONDS_MAX);
    match list(skewed.map(|(node, seconds)| format!("{node} by {seconds:+} s"))) {
        Some(nodes) => Finding::warning(
            "clock-skew",
            format!("clocks differ from this host's: {nodes}; new certificates may be refused"),
            format!("on these hosts and on this one, {FIX}"),
        ),
        None => {
            Finding::ok("clock-skew", format!("all clocks are within {OFFSET_SECONDS_MAX} s of this host"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::finding::{Level, assert_only};
    use super::*;

    #[test]
    fn only_offsets_beyond_the_duration_of_the_call_count() {
        let at = |ms| SystemTime::UNIX_EPOCH + Duration::from_millis(ms);
        for (sent, date, received, level, text) in [
            (100_900, 100_000, 100_950, Level::Ok, "within"),
            (100_000, 130_000, 160_000, Level::Ok, "within"),
            (100_000, 161_000, 101_000, Level::Warning, "a by +60 s"),
            (100_000, 40_000, 101_000, Level::Warning, "a by -60 s"),
        ] {
            let offset = least_offset_seconds(at(sent), at(date), at(received));
            assert_only([skew_finding(&[("a".into(), offset), ("b".into(), 0)])], level, text);
        }
    }
}
