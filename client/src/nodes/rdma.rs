//! The RDMA routes to one node, and when to connect them. Pure: time is passed in.

use std::time::{Duration, Instant};

use hearth_fabric::{RdmaRoute, RdmaRoutes};
use hearth_proto::limits::{RDMA_PORTS_AGE_MAX, RDMA_ROUTE_PAUSE_MIN};

/// Longest pause of a route. It limits how long a repaired link stays unused.
const PAUSE_MAX: Duration = Duration::from_secs(60);

const _: () =
    assert!(RDMA_ROUTE_PAUSE_MIN.as_millis() <= PAUSE_MAX.as_millis(), "the pause grows up to its maximum");

/// The RDMA routes to one node. The best ones that work are connected, and the others are spares.
#[derive(Debug, Default)]
pub(crate) struct Rails {
    /// The comma-separated addresses that the node reports.
    addresses: String,
    /// The node is on this host, and shares its memory.
    is_local: bool,
    /// `None` if the routes must be chosen again.
    chosen: Option<RouteChoice>,
    /// The best route first.
    rails: Vec<Rail>,
    /// The number of connections to keep.
    wanted: usize,
    has_nic_for_each_gpu: bool,
}

/// When the routes were chosen, and for how many GPUs.
#[derive(Debug, Clone, Copy)]
struct RouteChoice {
    at: Instant,
    gpu_count: usize,
}

/// One route to a node.
///
/// One task at a time connects it. After a failure the route is paused, twice as long as the last time unless that was
/// long ago.
#[derive(Debug)]
struct Rail {
    route: RdmaRoute,
    connecting_since: Option<Instant>,
    /// The route has failed, and was not connected since.
    is_suspect: bool,
    failure: Option<RailFailure>,
}

/// A route's latest failure, and the length of the resulting pause.
#[derive(Debug, Clone, Copy)]
struct RailFailure {
    at: Instant,
    pause: Duration,
}

impl Rails {
    /// Records the comma-separated RDMA addresses of the node. If they have changed, the next refresh chooses the routes
    /// again.
    pub(crate) fn update_addresses(&mut self, addresses: &str) {
        if self.addresses != addresses {
            addresses.clone_into(&mut self.addresses);
            self.chosen = None;
        }
    }

    /// Records whether the node shares its memory with this client. Such a node is reached over loopback routes.
    pub(crate) fn set_local(&mut self, is_local: bool) {
        if self.is_local != is_local {
            self.is_local = is_local;
            self.chosen = None;
        }
    }

    /// Whether the node reports any RDMA device.
    pub(crate) fn has_addresses(&self) -> bool {
        !self.addresses.is_empty()
    }

    /// Whether this host's GPUs reach the node without sharing a NIC, and this process's routes work.
    pub(crate) fn has_nic_for_each_gpu(&self) -> bool {
        self.has_nic_for_each_gpu && !self.has_suspect()
    }

    /// Chooses the routes again if they are old, or if the node's addresses or `gpu_count` have changed. `choose`
    /// receives the addresses, and returns the new routes. Routes that remain keep their pauses and attempts. Returns
    /// whether the routes were chosen again.
    pub(crate) fn refresh(
        &mut self,
        now: Instant,
        gpu_count: usize,
        choose: impl FnOnce(&str) -> RdmaRoutes,
    ) -> bool {
        if let Some(chosen) = self.chosen
            && chosen.gpu_count == gpu_count
            && now < chosen.at + RDMA_PORTS_AGE_MAX
        {
            return false;
        }

        let routes = choose(&self.addresses);
        let mut old_rails = std::mem::take(&mut self.rails);
        for route in routes.ordered {
            let rail = match old_rails.iter().position(|rail| rail.route == route) {
                Some(position) => old_rails.swap_remove(position),
                None => Rail { route, connecting_since: None, is_suspect: false, failure: None },
            };
            self.rails.push(rail);
        }
        self.wanted = routes.wanted;
        self.has_nic_for_each_gpu = routes.has_nic_for_each_gpu;
        self.chosen = Some(RouteChoice { at: now, gpu_count });
        true
    }

    /// Returns the routes that the caller should connect now to reach the target connection count, and marks them as
    /// connecting. The caller must report each attempt's result with [`finish_connecting`](Self::finish_connecting).
    ///
    /// When a failed route's pause expires, the route is retried concurrently with the next best route, so that its timeouts
    /// do not delay that one.
    pub(crate) fn begin_connecting(
        &mut self,
        now: Instant,
        is_connected: impl Fn(&RdmaRoute) -> bool,
    ) -> Vec<RdmaRoute> {
        let mut due_routes = Vec::new();
        let mut missing_count = self.wanted;
        for rail in &mut self.rails {
            if missing_count == 0 {
                break;
            }
            let is_open = is_connected(&rail.route);
            if !is_open && rail.connecting_since.is_none() && !rail.is_paused(now) {
                rail.connecting_since = Some(now);
                due_routes.push(rail.route.clone());
            }
            // A route that has failed does not count until it is connected, so the next one is connected as its spare.
            if is_open || !rail.is_suspect {
                missing_count -= 1;
            }
        }
        due_routes
    }

    /// Records a finished connection attempt on a route. A failure pauses the route.
    pub(crate) fn finish_connecting(&mut self, route: &RdmaRoute, has_succeeded: bool, now: Instant) {
        let Some(rail) = self.rail(route) else { return };
        rail.connecting_since = None;
        if has_succeeded {
            rail.is_suspect = false;
        } else {
            rail.record_failure(now);
        }
    }

    /// Pauses a route because a call over it has failed. The calls of one connection fail together, so failures during a
    /// pause do not extend it.
    pub(crate) fn record_failure(&mut self, route: &RdmaRoute, now: Instant) {
        if let Some(rail) = self.rail(route) {
            rail.record_failure(now);
        }
    }

    /// Returns when the oldest connection attempt in progress started, so that a call can wait for it. Returns `None` if
    /// there is no attempt, or if one of the best routes has failed, because the attempt may then fail too.
    pub(crate) fn promising_attempt(&self) -> Option<Instant> {
        if self.has_suspect() {
            return None;
        }
        self.rails.iter().filter_map(|rail| rail.connecting_since).min()
    }

    /// Returns the best of the connected routes, as many as are wanted. Other connections are not needed.
    pub(crate) fn routes_to_keep(&self, is_connected: impl Fn(&RdmaRoute) -> bool) -> Vec<RdmaRoute> {
        let routes = self.rails.iter().map(|rail| &rail.route);
        routes.filter(|route| is_connected(route)).take(self.wanted).cloned().collect()
    }

    /// Whether one of the best routes, as many as are wanted, has failed and was not connected since. The other routes do
    /// not count, because they are not tried again while better ones work, and would stay suspect.
    fn has_suspect(&self) -> bool {
        self.rails.iter().take(self.wanted).any(|rail| rail.is_suspect)
    }

    fn rail(&mut self, route: &RdmaRoute) -> Option<&mut Rail> {
        self.rails.iter_mut().find(|rail| rail.route == *route)
    }
}

impl Rail {
    /// Marks the route as suspect and pauses it, unless it is paused already. Repeated failures double the pause.
    fn record_failure(&mut self, now: Instant) {
        self.is_suspect = true;
        if self.is_paused(now) {
            return;
        }
        let pause = match self.failure {
            // The pause starts again from its minimum only after a long time without a failure.
            Some(previous) if now < previous.at + previous.pause + PAUSE_MAX => {
                (previous.pause * 2).min(PAUSE_MAX)
            }
            _ => RDMA_ROUTE_PAUSE_MIN,
        };
        self.failure = Some(RailFailure { at: now, pause });
    }

    fn is_paused(&self, now: Instant) -> bool {
        self.failure.is_some_and(|failure| now < failure.at + failure.pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(to: &str) -> RdmaRoute {
        RdmaRoute { from: None, to: to.into() }
    }

    /// Chooses one of the addresses, with the others as spares.
    fn in_order(addresses: &str) -> RdmaRoutes {
        RdmaRoutes {
            ordered: hearth_fabric::split_rdma_addresses(addresses).map(route).collect(),
            wanted: 1,
            has_nic_for_each_gpu: false,
        }
    }

    fn rails(addresses: &str, now: Instant) -> Rails {
        let mut rails = Rails::default();
        rails.update_addresses(addresses);
        rails.refresh(now, 0, in_order);
        rails
    }

    /// The addresses to connect to while no connection is open.
    fn connect_addresses(rails: &mut Rails, now: Instant) -> Vec<String> {
        rails.begin_connecting(now, |_| false).iter().map(|route| route.to.to_string()).collect()
    }

    /// The length of the pause that starts at `now`.
    fn pause_after(rails: &mut Rails, now: Instant) -> Duration {
        let is_over = |pause: &Duration| !connect_addresses(rails, now + *pause).is_empty();
        let pause =
            (0..).map(|seconds| RDMA_ROUTE_PAUSE_MIN * seconds).find(is_over).expect("every pause ends");
        rails.finish_connecting(&route("a"), true, now + pause);
        pause
    }

    #[test]
    fn only_the_best_route_is_connected_and_only_once() {
        let now = Instant::now();
        assert!(connect_addresses(&mut rails("", now), now).is_empty());
        let mut rails = rails("a,b", now);
        assert_eq!(connect_addresses(&mut rails, now), ["a"]);
        assert_eq!(rails.promising_attempt(), Some(now));
        assert!(connect_addresses(&mut rails, now + PAUSE_MAX * 2).is_empty(), "one attempt at a time");
        rails.finish_connecting(&route("a"), true, now);
        assert!(rails.begin_connecting(now, |open| *open == route("a")).is_empty(), "the route is connected");
        assert_eq!(connect_addresses(&mut rails, now), ["a"]);
    }

    #[test]
    fn a_spare_replaces_a_route_until_that_works_again() {
        let now = Instant::now();
        let mut rails = rails("a,b,c", now);
        rails.record_failure(&route("a"), now);
        assert_eq!(connect_addresses(&mut rails, now), ["b"], "the failed route is paused");
        assert_eq!(rails.promising_attempt(), None);
        rails.finish_connecting(&route("b"), false, now + RDMA_ROUTE_PAUSE_MIN);
        assert_eq!(connect_addresses(&mut rails, now + RDMA_ROUTE_PAUSE_MIN), ["a", "c"]);
        rails.finish_connecting(&route("c"), true, now + RDMA_ROUTE_PAUSE_MIN);
        assert_eq!(rails.routes_to_keep(|open| *open == route("c")), [route("c")]);
        rails.finish_connecting(&route("a"), true, now + RDMA_ROUTE_PAUSE_MIN);
        assert_eq!(rails.routes_to_keep(|open| *open != route("b")), [route("a")]);
    }

    #[test]
    fn repeated_failures_lengthen_the_pause() {
        let mut now = Instant::now();
        let mut rails = rails("a", now);
        for expected in [1, 2, 4, 8, 16, 32, 60, 60] {
            for _ in 0..3 {
                rails.record_failure(&route("a"), now);
            }
            assert_eq!(
                pause_after(&mut rails, now),
                RDMA_ROUTE_PAUSE_MIN * expected,
                "calls that fail together count once"
            );
            // The device connects, and fails with the first call.
            now += RDMA_ROUTE_PAUSE_MIN * expected + PAUSE_MAX / 2;
        }
        now += PAUSE_MAX * 2;
        rails.record_failure(&route("a"), now);
        assert_eq!(
            pause_after(&mut rails, now),
            RDMA_ROUTE_PAUSE_MIN,
            "a long time without failures resets the pause"
        );
    }

    #[test]
    fn routes_are_chosen_again_for_other_addresses_or_gpus_and_keep_their_state() {
        let now = Instant::now();
        let mut rails = rails("a", now);
        rails.record_failure(&route("a"), now);
        rails.update_addresses("a");
        assert!(!rails.refresh(now, 0, in_order));
        assert!(rails.refresh(now, 1, in_order));
        rails.update_addresses("a,b");
        assert!(rails.refresh(now, 1, in_order));
        assert_eq!(connect_addresses(&mut rails, now), ["b"], "a known route stays paused");
        assert!(rails.refresh(now + RDMA_PORTS_AGE_MAX, 1, in_order));
    }
}
