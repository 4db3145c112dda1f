//! The connection to a cluster, which waits for a node that is starting.

use std::time::{Duration, Instant};

use hearth_client::{Client, ClientConfig, DiscoveryError, FailureCause};

/// Longest wait for a node that is starting. A command for a node that does not run fails after this time.
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two attempts. A command is delayed by up to this time after the node has started.
const RETRY_DELAY: Duration = Duration::from_millis(100);

const _: () = assert!(RETRY_DELAY.as_millis() < START_TIMEOUT.as_millis(), "the wait must allow a retry");

/// Connects to a cluster. If a seed may be starting, retries for [`START_TIMEOUT`] or the deadline of `config`,
/// whichever is shorter.
///
/// # Errors
/// The error of the last attempt.
pub(crate) async fn connect(config: ClientConfig) -> Result<Client, DiscoveryError> {
    let timeout = START_TIMEOUT.min(config.deadline);
    let deadline = Instant::now() + timeout;
    let mut has_reported_wait = false;
    loop {
        // Each attempt has a new client, because a client pauses the nodes that have failed.
        let client = Client::new(config.clone())?;
        let listed = client.admin().nodes().await;
        let is_starting = match &listed {
            // A cluster's first node responds before it has registered.
            Ok(listed) => listed.nodes.iter().all(|node| node.incarnation == 0),
            // A node that was starting a moment ago may close a connection when its real listener takes over.
            Err(DiscoveryError::Unreachable(_)) if has_reported_wait => true,
            Err(error) => may_be_starting(error),
        };
        let is_last_attempt = Instant::now() + RETRY_DELAY >= deadline;
        if !is_starting || is_last_attempt {
            listed?;
            return Ok(client);
        }

        if !has_reported_wait {
            eprintln!("hearth: waiting up to {timeout:?} for a node at {}", config.seeds.join(", "));
            has_reported_wait = true;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Whether a seed is not listening yet, or reports that it is not serving yet.
fn may_be_starting(error: &DiscoveryError) -> bool {
    let DiscoveryError::Unreachable(failures) = error else { return false };
    failures.iter().any(|failure| {
        matches!(failure.cause, FailureCause::ConnectionRefused | FailureCause::Unavailable(_))
    })
}
