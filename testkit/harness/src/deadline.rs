//! Deadline overrun measurement (INV-DEADLINE) that does not depend on machine speed or load.

use std::time::{Duration, Instant};

use hearth_proto::limits::DEADLINE_GRACE_MS;

/// How long tests wait for an event that takes moments on an idle machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between two checks of a condition for which a test waits. It leaves the processor to the nodes.
pub const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum time by which a call may exceed its deadline. A call that hangs exceeds it by seconds.
pub const OVERRUN_MAX: Duration = Duration::from_millis(DEADLINE_GRACE_MS + 450);
/// Maximum task switches between a call's timer firing and the call returning.
const TASK_SWITCHES: u32 = 10;
/// The sleep that stands for one task switch: the resolution of Tokio's timers.
const TASK_SWITCH_SLEEP: Duration = Duration::from_millis(1);

/// Runs `call`, whose deadline is `timeout` from now. Returns by how much it has exceeded that deadline, and its output.
/// The call is never cancelled.
///
/// On a busy machine, timers fire late and tasks wait to be scheduled. The overrun is therefore measured from the end
/// of a reference task with the same deadline, followed by as many task switches as a call has.
pub async fn measure_overrun<T>(timeout: Duration, call: impl Future<Output = T>) -> (Duration, T) {
    let deadline = Instant::now() + timeout;
    let reference = tokio::spawn(async move {
        tokio::time::sleep_until(deadline.into()).await;
        for _ in 0..TASK_SWITCHES {
            tokio::time::sleep(TASK_SWITCH_SLEEP).await;
        }
        Instant::now()
    });

    let output = call.await;
    let ended_at = Instant::now();
    if ended_at <= deadline {
        reference.abort();
        return (Duration::ZERO, output);
    }

    let reference_ended_at = reference.await.expect("a task that only sleeps does not panic");
    (ended_at.saturating_duration_since(reference_ended_at), output)
}
