//! Failed and lost RDMA addresses, and their retry times. This module does no I/O.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Pause after the first failure. It doubles with each further one, because an attempt may pin the whole arena, and each
/// change of the addresses is an entry in Raft's log.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Pause after a refused registration. Each attempt may fill the tables that the NIC shares with the engines.
const REGISTRATION_PAUSE: Duration = Duration::from_secs(3_600);
/// How long a failure is remembered after its pause.
const MEMORY: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(super) struct Failures(BTreeMap<SocketAddr, Failure>);

struct Failure {
    /// The device, the cause and the fix.
    problem: String,
    at: Instant,
    pause: Duration,
    /// How often the address was lost while the node served there.
    loss_count: u32,
}

impl Failures {
    /// Records a failed attempt to use an address.
    pub(super) fn record(&mut self, address: SocketAddr, problem: String, now: Instant) {
        let (pause, loss_count) = match self.0.get(&address) {
            Some(earlier) => (PAUSE_MAX.min(2 * earlier.pause), earlier.loss_count),
            None => (PAUSE_MIN, 0),
        };
        self.0.insert(address, Failure { problem, at: now, pause, loss_count });
    }

    /// Records that the node has lost an address at which it served.
    pub(super) fn record_loss(&mut self, address: SocketAddr, problem: String, now: Instant) {
        self.record(address, problem, now);
        self.0.entry(address).and_modify(|failure| failure.loss_count += 1);
    }

    /// Lengthens the current pause of an address to that after a refused registration.
    pub(super) fn postpone(&mut self, address: SocketAddr) {
        self.0.entry(address).and_modify(|failure| failure.pause = REGISTRATION_PAUSE);
    }

    /// Whether the node should try to use an address now.
    pub(super) fn is_due(&self, address: SocketAddr, now: Instant) -> bool {
        self.0.get(&address).is_none_or(|failure| failure.at + failure.pause <= now)
    }

    /// Forgets the old failures, and returns the problems of the others. A `served` address has one only if it was lost
    /// repeatedly.
    pub(super) fn problems(&mut self, served: &[SocketAddr], now: Instant) -> Vec<String> {
        self.0.retain(|_, failure| now < failure.at + failure.pause + MEMORY);
        let current =
            self.0.iter().filter(|(address, failure)| failure.loss_count > 1 || !served.contains(address));
        current.map(|(_, failure)| failure.problem.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 1);

    #[test]
    fn a_device_that_vanishes_every_second_is_tried_about_once_a_minute() {
        let mut failures = Failures::default();
        let start = Instant::now();
        let mut attempt_count = 0;
        for second in 0..3_600 {
            let now = start + Duration::from_secs(second);
            if failures.is_due(ADDRESS, now) {
                attempt_count += 1;
                failures.record_loss(ADDRESS, "lost".into(), now);
            }
            assert_eq!(failures.problems(&[ADDRESS], now).len(), usize::from(second > 0));
        }
        assert_eq!(attempt_count, 65);
        assert!(failures.problems(&[], start + Duration::from_secs(3_600) + PAUSE_MAX + MEMORY).is_empty());
    }

    #[test]
    fn a_failure_ends_when_the_address_is_served() {
        let mut failures = Failures::default();
        let now = Instant::now();
        for _ in 0..3 {
            failures.record(ADDRESS, "no link".into(), now);
        }
        assert_eq!(failures.problems(&[], now), ["no link"]);
        assert!(failures.problems(&[ADDRESS], now).is_empty());
    }
}
