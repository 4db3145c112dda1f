//! The secret behind the default cache salts, which a cluster's gateways share.

use std::sync::atomic::{AtomicBool, Ordering};

use hearth_client::{Client, SaltSecret};
use parking_lot::RwLock;

/// The cluster's secret, or a random one until the cluster has returned its own.
///
/// A random secret is as private as the shared one. Its only drawback is that its blocks cannot be reused by other gateways,
/// or after a restart.
pub struct SharedSecret {
    current: RwLock<SaltSecret>,
    /// True until the first warning or the first success.
    may_warn: AtomicBool,
}

impl SharedSecret {
    pub(super) fn random() -> Self {
        Self { current: RwLock::new(SaltSecret::random()), may_warn: AtomicBool::new(true) }
    }

    /// Returns the secret for the next request.
    pub fn current(&self) -> SaltSecret {
        *self.current.read()
    }

    /// Reads the cluster's secret, which changes only if the cluster is replaced or restored. After a failure, the
    /// previous secret stays.
    pub(super) async fn refresh(&self, hearth: &Client) {
        let result = hearth.admin().salt_secret().await;
        let may_warn = self.may_warn.swap(false, Ordering::Relaxed);
        match result {
            Ok(secret) if secret == self.current() => {}
            Ok(secret) => {
                *self.current.write() = secret;
                tracing::info!("the default tenant salts now derive from the cluster's secret");
            }
            Err(error) if may_warn => tracing::warn!(
                "the default tenant salts are random until the cluster's secret can be read, so other gateways do \
                 not find their blocks: {error}"
            ),
            Err(_) => {}
        }
    }
}
