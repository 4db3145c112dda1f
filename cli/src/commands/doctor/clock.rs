//! Synchronization of this host's clock, and the offset of the nodes' clocks from it.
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

/// Returns whether the kernel considers its clock synchronized, by any NTP or PTP service; `None` without systemd.
pub(super) async fn is_synchronized(timeout: Duration) -> Option<bool> {
    let mut command = tokio::process::Command::new("timedatectl");
    command.args(["show", "--property=NTPSynchronized", "--value"]).kill_on_drop(true);
    let output = tokio::time::timeout(timeout, command.output()).await.ok()?.ok()?;
    output.status.success().then(|| output.stdout.starts_with(b"yes"))
}

pub(super) fn synchronization_finding(is_synchronized: Option<bool>) -> Finding {
    match is_synchronized {
        Some(true) => Finding::ok("clock", "the clock of this host is synchronized"),
        Some(false) => Finding::warning("clock", "the clock of this host is not synchronized", FIX),
        None => Finding::skipped("clock", "`timedatectl` does not work here, as in a container"),
    }
}

/// Returns by how many seconds the clock of a node is ahead, from the `Date` header of a gRPC response.
pub(super) async fn measure_offset(address: &str, tls: Option<&Tls>) -> Option<i64> {
    let channel = hearth_tls::connect_grpc(&hearth_tls::grpc_endpoint(address).ok()?, tls).await.ok()?;
    let sent = SystemTime::now();
    let response = DirectoryClient::new(channel).list_nodes(ListNodesRequest {}).await.ok()?;
    let date = httpdate::parse_http_date(response.metadata().get("date")?.to_str().ok()?).ok()?;
    Some(least_offset_seconds(sent, date, SystemTime::now()))
}

/// Returns the smallest offset that explains a date, so that a slow response does not look like a wrong clock.
fn least_offset_seconds(sent: SystemTime, date: SystemTime, received: SystemTime) -> i64 {
    let seconds = |later: SystemTime, earlier| later.duration_since(earlier).unwrap_or_default().as_secs();
    seconds(date, received) as i64 - seconds(sent, date) as i64
}

/// `offsets` has the name of each node that answered, and its offset in seconds.
pub(super) fn skew_finding(offsets: &[(String, i64)]) -> Finding {
    let wrong = offsets.iter().filter(|(_, seconds)| seconds.unsigned_abs() > OFFSET_SECONDS_MAX);
    match list(wrong.map(|(node, seconds)| format!("{node} by {seconds:+} s"))) {
        Some(wrong) => Finding::warning(
            "clock-skew",
            format!("clocks differ from that of this host: {wrong}; new certificates may be refused"),
            format!("on these hosts and on this one, {FIX}"),
        ),
        None if offsets.is_empty() => Finding::skipped("clock-skew", "no node reported its time"),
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
