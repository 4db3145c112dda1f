//! Flow control for durable puts, which queue in the client while the node's disk is busy.
//!
//! A node cannot wait for its disk with a payload that it has no memory for, because that would delay the gets behind the
//! payload. It responds with `Overloaded` instead, and the client resends the block until the put's deadline. A window limits
//! the blocks in flight to the number that the node accepts, so that few are sent twice.
//!
//! *Source*: additive increase as in TCP's congestion avoidance, RFC 5681, section 3.1.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use hearth_proto::frame::BlockStatus;
use hearth_proto::limits::CONNECTION_BLOCKS_IN_FLIGHT_MAX;

use super::put_job::{OutgoingBlock, PutBlockId, PutJob};

/// First pause after the node has refused all blocks in flight. No acknowledgement will show that it has
/// memory again, so the client has to try. The pause doubles with each further refusal.
const PAUSE_MIN: Duration = Duration::from_millis(2);
/// Longest pause after refusals. It limits how long a put still waits after the node has memory again.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// The durable puts of one connection. Pure: time is passed in.
pub(super) struct DurableWindow {
    /// Puts with blocks to send. They are served round-robin, with refused blocks first.
    waiting: VecDeque<PutJob>,
    /// Blocks awaiting a response, kept for resending. `None` if the caller has cancelled the put.
    in_flight: HashMap<PutBlockId, Option<OutgoingBlock>>,
    /// The size of the window, in blocks.
    in_flight_max: usize,
    /// Accepted blocks since `in_flight_max` has changed.
    accepted_count: usize,
    /// Length of the next pause.
    pause: Duration,
    paused_until: Option<Instant>,
    /// When the node last responded with `Overloaded`.
    pub(super) deferred_at: Option<Instant>,
}

impl Default for DurableWindow {
    fn default() -> Self {
        Self {
            waiting: VecDeque::new(),
            in_flight: HashMap::new(),
            in_flight_max: CONNECTION_BLOCKS_IN_FLIGHT_MAX,
            accepted_count: 0,
            pause: PAUSE_MIN,
            paused_until: None,
            deferred_at: None,
        }
    }
}

impl DurableWindow {
    /// Queues a put.
    pub(super) fn push(&mut self, job: PutJob) {
        self.waiting.push_back(job);
    }

    /// Returns the earliest time at which the next block may be sent: the end of the last pause, or else `now`. Returns
    /// `None` if no block waits, or if the window is full.
    pub(super) fn ready_at(&self, now: Instant) -> Option<Instant> {
        let is_window_full = self.in_flight.len() >= self.in_flight_max;
        if self.waiting.is_empty() || is_window_full {
            return None;
        }
        Some(self.paused_until.unwrap_or(now))
    }

    /// Returns the next block if one may be sent now, and counts it as in flight.
    pub(super) fn next_block(&mut self, now: Instant) -> Option<OutgoingBlock> {
        let ready_at = self.ready_at(now)?;
        if now < ready_at {
            return None;
        }

        while let Some(mut job) = self.waiting.pop_front() {
            // A put whose deadline has passed is dropped.
            let Some(block) = job.next_block(now) else { continue };
            if !job.is_empty() {
                self.waiting.push_back(job);
            }
            self.in_flight.insert(block.id(), Some(block.clone()));
            return Some(block);
        }
        None
    }

    /// Whether any durable put block is still awaiting its response.
    pub(super) fn awaits_answers(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Records the node's response for one block in a put, and adjusts the window size. Responses for blocks that were not
    /// sent through the window are ignored.
    ///
    /// Returns true if the node had no memory and the block was queued for resending. The response is then not final, and
    /// must not be passed to the put's caller.
    pub(super) fn record_answer(
        &mut self,
        request_id: u64,
        index: u32,
        status: BlockStatus,
        now: Instant,
    ) -> bool {
        // The window knows only the blocks of durable puts.
        let Some(block) = self.in_flight.remove(&PutBlockId { request_id, index }) else { return false };
        if status != BlockStatus::Overloaded {
            self.grow();
            return false;
        }

        self.deferred_at = Some(now);
        self.shrink(now);
        // The block of a cancelled put is not sent again.
        let Some(block) = block else { return false };
        self.waiting.push_front(PutJob::from(block));
        true
    }

    /// Drops a cancelled put's payloads, so that none is sent or resent. Its blocks in flight count against the window until
    /// the node responds, because they occupy the node's memory.
    pub(super) fn cancel(&mut self, request_id: u64) {
        self.waiting.retain(|job| job.request_id != request_id);
        for (id, block) in &mut self.in_flight {
            if id.request_id == request_id {
                *block = None;
            }
        }
    }

    /// Adjusts the window after a response other than `Overloaded`. The pause ends, and the window grows by one block for
    /// each full window of such responses. When no durable put is left, the window returns to its initial size.
    fn grow(&mut self) {
        self.pause = PAUSE_MIN;
        self.paused_until = None;

        self.accepted_count += 1;
        if self.waiting.is_empty() && self.in_flight.is_empty() {
            // The window shows nothing about a later put, whose blocks may have another size.
            self.in_flight_max = CONNECTION_BLOCKS_IN_FLIGHT_MAX;
            self.accepted_count = 0;
        } else if self.accepted_count >= self.in_flight_max {
            self.in_flight_max = (self.in_flight_max + 1).min(CONNECTION_BLOCKS_IN_FLIGHT_MAX);
            self.accepted_count = 0;
        }
    }

    /// Adjusts the window after an `Overloaded` response: the window shrinks to the blocks that are still in flight. If there
    /// are none, no response will show when the node has memory again, so the next attempt follows a pause, which doubles
    /// each time.
    fn shrink(&mut self, now: Instant) {
        self.in_flight_max = self.in_flight.len().max(1);
        self.accepted_count = 0;

        if self.in_flight.is_empty() {
            self.paused_until = Some(now + self.pause);
            self.pause = (self.pause * 2).min(PAUSE_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use hearth_proto::BlockKey;

    use super::*;
    use crate::transport::PutItem;

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn window_with_put(block_count: u32, payload: &Bytes, now: Instant) -> DurableWindow {
        let items = (0..block_count).map(|index| (index, PutItem::new(BlockKey([0; 32]), payload.clone())));
        let mut window = DurableWindow::default();
        window.push(PutJob::new(1, items.collect(), now + TIMEOUT, None));
        window
    }

    fn send_all(window: &mut DurableWindow, now: Instant) -> Vec<u32> {
        std::iter::from_fn(|| window.next_block(now)).map(|block| block.index).collect()
    }

    #[test]
    fn the_window_shrinks_to_the_blocks_that_the_node_accepts() {
        let now = Instant::now();
        let mut window = window_with_put(1_000, &Bytes::from_static(b"kv"), now);
        let sent = send_all(&mut window, now);
        assert_eq!(sent.len(), CONNECTION_BLOCKS_IN_FLIGHT_MAX);
        for index in &sent[2..] {
            assert!(window.record_answer(1, *index, BlockStatus::Overloaded, now));
            assert_eq!(window.ready_at(now), None);
        }
        assert!(!window.record_answer(1, 0, BlockStatus::Ok, now));
        assert_eq!(send_all(&mut window, now).len(), 1);
        assert!(!window.record_answer(1, 1, BlockStatus::Ok, now));
        assert_eq!(send_all(&mut window, now).len(), 2, "it grows by one after a window of answers");
    }

    #[test]
    fn a_refused_block_is_sent_after_growing_pauses_until_its_deadline() {
        let began = Instant::now();
        let mut window = window_with_put(1, &Bytes::from_static(b"kv"), began);
        let (mut now, mut pauses) = (began, Vec::new());
        while window.next_block(now).is_some() {
            assert!(window.record_answer(1, 0, BlockStatus::Overloaded, now));
            assert!(window.next_block(now).is_none());
            let ready_at = window.ready_at(now).expect("the block waits");
            pauses.push(ready_at - now);
            now = ready_at;
        }
        assert!(pauses.is_sorted() && pauses[0] == PAUSE_MIN && pauses.last() == Some(&PAUSE_MAX));
        assert!((TIMEOUT..TIMEOUT + PAUSE_MAX).contains(&(now - began)));
        assert_eq!(window.ready_at(now), None, "INV-DEADLINE");
    }

    #[test]
    fn a_cancelled_put_keeps_no_payload_and_is_not_sent_again() {
        let (now, payload) = (Instant::now(), Bytes::from(vec![7; 10]));
        let mut window = window_with_put(1_000, &payload, now);
        send_all(&mut window, now);
        window.cancel(1);
        assert!(payload.is_unique(), "INV-LEAK");
        assert!(!window.record_answer(1, 0, BlockStatus::Overloaded, now));
        assert_eq!(window.ready_at(now), None);
    }
}
