//! Loads: many gets that share one lookup, and that start one after the other without the GIL.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use hearth_client::BlockLocations;
use tokio::sync::watch;

use super::memory::BlockMemory;

/// What the gets of one load share.
pub(crate) struct Load {
    /// `None` until the lookup has finished. The channel is closed without a value if the store is unavailable.
    locations: watch::Receiver<Option<Arc<BlockLocations>>>,
    window: watch::Sender<GetWindow>,
    /// The time without progress after which the owner may cancel the load.
    slack: Duration,
}

/// The membership of a client's gets in a load.
#[derive(Clone)]
pub(crate) struct LoadMember {
    pub(crate) load: Arc<Load>,
    /// Whether other ranks on this host read the same blocks.
    pub(crate) is_shared: bool,
}

/// The place of one get in its load. Dropping it lets further gets start.
pub(super) struct GetTicket {
    load: Arc<Load>,
    number: u64,
    size_bytes: usize,
    /// The length of each block if other ranks on this host read them too.
    pub(super) shared_block_bytes: Option<usize>,
}

/// Decides which gets in a load have started. They start in numerical order.
struct GetWindow {
    /// A further get starts while fewer bytes are in flight.
    bytes_max: usize,
    /// A further limit until a get has delivered its blocks.
    first_bytes_max: usize,
    in_flight_bytes: usize,
    /// The number and the size of each get that has not started.
    waiting: VecDeque<(u64, usize)>,
    next_number: u64,
}

impl Load {
    /// Creates a load whose gets start immediately, until [`Self::set_window`] limits them.
    pub(super) fn new(locations: watch::Receiver<Option<Arc<BlockLocations>>>, slack: Duration) -> Arc<Self> {
        let window = GetWindow {
            bytes_max: usize::MAX,
            first_bytes_max: usize::MAX,
            in_flight_bytes: 0,
            waiting: VecDeque::new(),
            next_number: 0,
        };
        Arc::new(Self { locations, window: watch::Sender::new(window), slack })
    }

    /// Lets gets start only while fewer than `bytes_max` are in flight. Until the next get has delivered its blocks,
    /// `first_bytes_max` applies as well.
    pub(crate) fn set_window(&self, bytes_max: usize, first_bytes_max: usize) {
        self.change_window(|window| {
            window.bytes_max = bytes_max;
            window.first_bytes_max = first_bytes_max;
        });
    }

    /// Returns how many leading gets have started or finished.
    pub(crate) fn started_count(&self) -> u64 {
        self.window.borrow().started_count()
    }

    /// Queues a get into `memory` behind the earlier ones. It `is_shared` if other ranks on this host read its blocks too.
    pub(super) fn add_get(self: &Arc<Self>, memory: &[BlockMemory], is_shared: bool) -> GetTicket {
        let size_bytes = memory.iter().map(BlockMemory::block_bytes).sum();
        let shared_block_bytes =
            if is_shared { memory.iter().map(BlockMemory::block_bytes).max() } else { None };
        let mut number = 0;
        self.change_window(|window| {
            number = window.next_number;
            window.next_number += 1;
            window.waiting.push_back((number, size_bytes));
        });
        GetTicket { load: Arc::clone(self), number, size_bytes, shared_block_bytes }
    }

    /// Applies a change, and starts the gets that fit afterwards.
    fn change_window(&self, change: impl FnOnce(&mut GetWindow)) {
        self.window.send_if_modified(|window| {
            change(window);
            window.start_gets()
        });
    }
}

impl GetTicket {
    /// Returns how long the get may wait for a stalled fetch, so that time remains to read its blocks directly.
    pub(super) fn fetch_stall_timeout(&self) -> Duration {
        self.load.slack / 2
    }

    /// Waits until the get may start. The wait has no deadline, because the owner of the load cancels its gets.
    pub(super) async fn turn(&self) {
        let mut window = self.load.window.subscribe();
        let _sender_exists = window.wait_for(|window| window.started_count() > self.number).await.is_ok();
    }

    /// Waits for the lookup of the load. Returns `None` if the store is unavailable.
    pub(super) async fn locations(&self) -> Option<Arc<BlockLocations>> {
        let mut locations = self.load.locations.clone();
        locations.wait_for(Option::is_some).await.ok()?.clone()
    }

    /// Records that blocks of the get have arrived, so that the load may use its whole window.
    pub(super) fn record_delivery(&self) {
        self.load.change_window(|window| window.first_bytes_max = usize::MAX);
    }
}

impl Drop for GetTicket {
    fn drop(&mut self) {
        self.load.change_window(|window| {
            if self.number < window.started_count() {
                window.in_flight_bytes -= self.size_bytes;
            } else {
                window.waiting.retain(|(number, _)| *number != self.number);
            }
        });
    }
}

impl GetWindow {
    fn started_count(&self) -> u64 {
        match self.waiting.front() {
            Some((number, _)) => *number,
            None => self.next_number,
        }
    }

    /// Starts the waiting gets that the limits allow, and returns whether there was one.
    fn start_gets(&mut self) -> bool {
        let mut has_started = false;
        while self.in_flight_bytes < self.bytes_max.min(self.first_bytes_max) {
            let Some((_, size_bytes)) = self.waiting.pop_front() else { break };
            self.in_flight_bytes += size_bytes;
            has_started = true;
        }
        has_started
    }
}
