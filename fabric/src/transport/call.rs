//! The caller's handle to a request: its outcomes and its deadline.
//!
//! The deadline timer belongs to this handle, not to a connection task. A call therefore completes on time whatever the peer
//! or the connection does (INV-DEADLINE).

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use hearth_proto::frame::BlockStatus;
use tokio::sync::mpsc;
use tokio::time::Sleep;

use super::{GetCompletion, PutCompletion, RequestOutcome};

/// The client side of a connection, as its calls use it.
pub(crate) trait RequestTracker: Send + Sync {
    /// Gives up a request, and asks the peer to stop working on it unless it was complete. Returns an outcome with
    /// `status` for each part that was still unanswered.
    fn abandon(&self, request_id: u64, status: BlockStatus) -> Vec<RequestOutcome>;
}

/// A request in flight.
pub(crate) struct Call {
    answers: mpsc::Receiver<RequestOutcome>,
    /// Missing outcomes for an abandoned request; returned after `answers`.
    unanswered: VecDeque<RequestOutcome>,
    /// `None` once the request is closed.
    open: Option<OpenCall>,
}

/// The means to abandon a request: at its deadline, or when the caller drops it.
struct OpenCall {
    request_id: u64,
    tracker: Arc<dyn RequestTracker>,
    timer: Pin<Box<Sleep>>,
}

impl Call {
    /// Creates the handle of a request that was sent, and starts its deadline timer.
    pub(crate) fn open(
        request_id: u64,
        tracker: Arc<dyn RequestTracker>,
        answers: mpsc::Receiver<RequestOutcome>,
        deadline: Instant,
    ) -> Self {
        let timer = Box::pin(tokio::time::sleep_until(deadline.into()));
        Self { answers, unanswered: VecDeque::new(), open: Some(OpenCall { request_id, tracker, timer }) }
    }

    /// Creates the handle for a request that was refused before it was sent. The handle yields `outcomes`, and then ends.
    pub(crate) fn completed(outcomes: Vec<RequestOutcome>) -> Self {
        // The sender is dropped immediately, so this channel yields nothing.
        let (_, answers) = mpsc::channel(1);
        Self { answers, unanswered: outcomes.into(), open: None }
    }

    /// Waits for the next outcome of the request, and returns `None` after the last. At the deadline, the request is
    /// abandoned, and each unanswered part yields `DeadlineExceeded`.
    ///
    /// *Cancel safety*: an outcome is removed only when it is returned.
    pub(crate) async fn next(&mut self) -> Option<RequestOutcome> {
        while let Some(call) = &mut self.open {
            tokio::select! {
                biased;
                answer = self.answers.recv() => match answer {
                    Some(outcome) => return Some(outcome),
                    // The session drops the sender after the last outcome.
                    None => self.open = None,
                },
                () = &mut call.timer => {
                    let missing = call.tracker.abandon(call.request_id, BlockStatus::DeadlineExceeded);
                    self.unanswered = missing.into();
                    self.open = None;
                }
            }
        }

        // The request is closed. Outcomes that were delivered before come first.
        match self.answers.try_recv() {
            Ok(outcome) => Some(outcome),
            Err(_) => self.unanswered.pop_front(),
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if let Some(call) = self.open.take() {
            call.tracker.abandon(call.request_id, BlockStatus::Disconnected);
        }
    }
}

/// A get's blocks, in completion order.
///
/// *Cancel safety*: dropping the stream cancels the blocks that are missing.
pub struct GetStream(pub(crate) Call);

impl GetStream {
    /// Returns the next completed block, in any order, or `None` after the last.
    ///
    /// *Cancel safety*: a completion is removed only when it is returned.
    pub async fn next(&mut self) -> Option<GetCompletion> {
        match self.0.next().await? {
            RequestOutcome::Get(completion) => Some(completion),
            other => unreachable!("the session answers a get with {other:?}"),
        }
    }
}

/// A put's blocks, in completion order.
///
/// *Cancel safety*: dropping the stream cancels the blocks that were not yet sent.
pub struct PutStream(pub(crate) Call);

impl PutStream {
    /// Returns the next completed block, in any order, or `None` after the last.
    ///
    /// *Cancel safety*: a completion is removed only when it is returned.
    pub async fn next(&mut self) -> Option<PutCompletion> {
        match self.0.next().await? {
            RequestOutcome::Put(completion) => Some(completion),
            other => unreachable!("the session answers a put with {other:?}"),
        }
    }
}
