//! A workload's background tasks.

use anyhow::Context;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Tasks that run until they are stopped. Dropping the set aborts them.
#[derive(Debug, Default)]
pub(super) struct WorkloadTasks {
    stop: CancellationToken,
    tasks: JoinSet<anyhow::Result<()>>,
}

impl WorkloadTasks {
    /// Returns the token that a task polls between its calls.
    pub(super) fn stop_token(&self) -> CancellationToken {
        self.stop.clone()
    }

    pub(super) fn spawn(&mut self, task: impl Future<Output = anyhow::Result<()>> + Send + 'static) {
        self.tasks.spawn(task);
    }

    /// Asks all tasks to stop, and waits until they have finished their current calls. Returns the first error of a task.
    pub(super) async fn stop(&mut self) -> anyhow::Result<()> {
        self.stop.cancel();
        while let Some(ended) = self.tasks.join_next().await {
            let task_result = ended.context("a task of the workload has panicked")?;
            task_result?;
        }
        Ok(())
    }
}
