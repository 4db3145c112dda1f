//! The RDMA devices of one node, and when to connect to them. Pure: time is passed in.

use std::sync::Arc;
use std::time::{Duration, Instant};

/// Pause after an RDMA failure; doubles with each failure.
const RDMA_PAUSE_MS_MIN: u64 = 1_000;
/// Longest pause after an RDMA failure.
const RDMA_PAUSE_MS_MAX: u64 = 60_000;

const _: () = assert!(RDMA_PAUSE_MS_MIN <= RDMA_PAUSE_MS_MAX);

/// Maximum number of devices of one node that a client uses.
const RAILS_MAX: usize = 16;

const PAUSE_MIN: Duration = Duration::from_millis(RDMA_PAUSE_MS_MIN);
const PAUSE_MAX: Duration = Duration::from_millis(RDMA_PAUSE_MS_MAX);

/// The RDMA devices of one node, in the order that the node reports.
#[derive(Debug, Default)]
pub(crate) struct Rails(Vec<Rail>);

/// One device of a node.
///
/// One task at a time connects to it, while calls use TCP. After a failure the device is paused, twice as
/// long as the last time unless it has worked since.
#[derive(Debug)]
struct Rail {
    /// `host:port`.
    address: Arc<str>,
    is_connecting: bool,
    failure: Option<RailFailure>,
}

#[derive(Debug, Clone, Copy)]
struct RailFailure {
    at: Instant,
    pause: Duration,
}

/// Splits the comma-separated RDMA addresses that a node reports.
pub(crate) fn parse_addresses(addresses: &str) -> impl Iterator<Item = &str> {
    addresses.split(',').filter(|address| !address.is_empty()).take(RAILS_MAX)
}

impl Rails {
    /// Replaces the addresses. Devices that keep their address keep their state.
    pub(crate) fn update_addresses(&mut self, addresses: &str) {
        if parse_addresses(addresses).eq(self.0.iter().map(|rail| &*rail.address)) {
            return;
        }
        let mut known = std::mem::take(&mut self.0);
        let rail = |address: &str| match known.iter().position(|rail| &*rail.address == address) {
            Some(position) => known.swap_remove(position),
            None => Rail { address: address.into(), is_connecting: false, failure: None },
        };
        self.0 = parse_addresses(addresses).map(rail).collect();
    }

    /// Returns the addresses to connect to now: devices that are not connected, connecting or paused. The
    /// caller must report the end of each attempt with [`finish_connecting`](Self::finish_connecting).
    pub(crate) fn begin_connecting(
        &mut self,
        now: Instant,
        is_connected: impl Fn(&str) -> bool,
    ) -> Vec<Arc<str>> {
        let due = self
            .0
            .iter_mut()
            .filter(|rail| !rail.is_connecting && !rail.is_paused(now) && !is_connected(&rail.address));
        due.map(|rail| {
            rail.is_connecting = true;
            Arc::clone(&rail.address)
        })
        .collect()
    }

    /// Records the end of a connection attempt, whether it succeeded or failed.
    pub(crate) fn finish_connecting(&mut self, address: &str) {
        self.rail(address).for_each(|rail| rail.is_connecting = false);
    }

    /// Records a failed connection attempt or call. The calls of one connection fail together, so failures
    /// during a pause are ignored.
    pub(crate) fn record_failure(&mut self, address: &str, now: Instant) {
        self.rail(address).for_each(|rail| rail.record_failure(now));
    }

    fn rail(&mut self, address: &str) -> impl Iterator<Item = &mut Rail> {
        self.0.iter_mut().filter(move |rail| &*rail.address == address)
    }
}

impl Rail {
    fn record_failure(&mut self, now: Instant) {
        if self.is_paused(now) {
            return;
        }
        let previous = self.failure.filter(|failure| now < failure.at + failure.pause + PAUSE_MAX);
        let pause = previous.map_or(PAUSE_MIN, |failure| (failure.pause * 2).min(PAUSE_MAX));
        self.failure = Some(RailFailure { at: now, pause });
    }

    fn is_paused(&self, now: Instant) -> bool {
        self.failure.is_some_and(|failure| now < failure.at + failure.pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: &str = "10.8.0.2:7403";

    fn rails(addresses: &str) -> Rails {
        let mut rails = Rails::default();
        rails.update_addresses(addresses);
        rails
    }

    /// The addresses to connect to while no connection is open.
    fn connect_addresses(rails: &mut Rails, now: Instant) -> Vec<String> {
        rails.begin_connecting(now, |_| false).iter().map(|address| address.to_string()).collect()
    }

    /// The length of the pause that starts at `now`.
    fn pause_after(rails: &mut Rails, now: Instant) -> Duration {
        let is_over = |pause: &Duration| !connect_addresses(rails, now + *pause).is_empty();
        let pause = (0..).map(|seconds| PAUSE_MIN * seconds).find(is_over).expect("every pause ends");
        rails.finish_connecting(ADDRESS);
        pause
    }

    #[test]
    fn one_connect_at_a_time_to_a_node_with_rdma() {
        let now = Instant::now();
        assert!(
            connect_addresses(&mut Rails::default(), now).is_empty()
                && connect_addresses(&mut rails(""), now).is_empty()
        );
        let mut rails = rails(ADDRESS);
        assert_eq!(connect_addresses(&mut rails, now), [ADDRESS]);
        assert!(connect_addresses(&mut rails, now + PAUSE_MAX * 2).is_empty(), "one attempt at a time");
        rails.finish_connecting(ADDRESS);
        assert!(
            rails.begin_connecting(now, |address| address == ADDRESS).is_empty(),
            "the device is connected"
        );
        assert_eq!(connect_addresses(&mut rails, now), [ADDRESS]);
    }

    #[test]
    fn each_device_of_a_node_has_its_own_connection() {
        let now = Instant::now();
        let mut rails = rails("10.8.0.2:7403,10.9.0.2:7403");
        assert_eq!(connect_addresses(&mut rails, now), [ADDRESS, "10.9.0.2:7403"]);
        rails.record_failure(ADDRESS, now);
        rails.finish_connecting(ADDRESS);
        rails.finish_connecting("10.9.0.2:7403");
        assert_eq!(connect_addresses(&mut rails, now), ["10.9.0.2:7403"], "the failed device is paused");
        rails.update_addresses("10.9.0.2:7403,10.8.0.2:7403,10.7.0.2:7403");
        assert_eq!(
            connect_addresses(&mut rails, now),
            ["10.7.0.2:7403"],
            "the state of known devices is kept"
        );
        let many: Vec<String> = (0..100).map(|host| format!("10.8.0.{host}:7403")).collect();
        rails.update_addresses(&many.join(","));
        assert_eq!(connect_addresses(&mut rails, now + PAUSE_MAX * 2).len(), RAILS_MAX);
    }

    #[test]
    fn repeated_failures_lengthen_the_pause() {
        let (mut now, mut rails) = (Instant::now(), rails(ADDRESS));
        for expected in [1, 2, 4, 8, 16, 32, 60, 60] {
            for _ in 0..3 {
                rails.record_failure(ADDRESS, now);
            }
            assert_eq!(
                pause_after(&mut rails, now),
                PAUSE_MIN * expected,
                "calls that fail together count once"
            );
            // The device connects, and fails with the first call.
            now += PAUSE_MIN * expected + PAUSE_MAX / 2;
        }
        now += PAUSE_MAX * 2;
        rails.record_failure(ADDRESS, now);
        assert_eq!(pause_after(&mut rails, now), PAUSE_MIN, "a long time without failures resets the pause");
    }

    #[test]
    fn addresses_are_kept_replaced_and_removed() {
        let (now, mut rails) = (Instant::now(), rails(ADDRESS));
        rails.record_failure(ADDRESS, now);
        rails.update_addresses(ADDRESS);
        assert!(connect_addresses(&mut rails, now).is_empty(), "a known address does not end the pause");
        rails.update_addresses("10.8.0.3:7403");
        assert_eq!(connect_addresses(&mut rails, now), ["10.8.0.3:7403"]);
        rails.finish_connecting("10.8.0.3:7403");
        rails.update_addresses("");
        assert!(connect_addresses(&mut rails, now).is_empty());
    }
}
