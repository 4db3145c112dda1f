//! The charge for a request whose response has not finished.

use std::sync::Arc;

use super::Tenant;
use crate::protocols::ApiError;

/// The tokens that a request has used so far. Its tenant is charged for them even if the client disconnects.
pub struct UnfinishedUsage {
    tenant: Arc<Tenant>,
    /// The tokens that were charged before the request was sent.
    estimate: usize,
    /// The tokens that the tenant pays for when this is dropped.
    pub tokens: usize,
}

impl UnfinishedUsage {
    /// Charges a prompt's `estimate` immediately, so that concurrent requests cannot all spend the same balance.
    ///
    /// # Errors
    /// As [`Tenant::take_tokens`].
    pub fn begin(tenant: &Arc<Tenant>, estimate: usize) -> Result<Self, ApiError> {
        tenant.take_tokens(estimate)?;
        Ok(Self { tenant: Arc::clone(tenant), estimate, tokens: estimate })
    }

    /// Charges the `estimate` for a prompt that waits for its tenant's allowance, so that no later request takes it first.
    /// The charge is refunded unless the caller sets `tokens`.
    pub fn reserve(tenant: &Arc<Tenant>, estimate: usize) -> Self {
        tenant.settle_tokens(0, estimate);
        Self { tenant: Arc::clone(tenant), estimate, tokens: 0 }
    }
}

impl Drop for UnfinishedUsage {
    fn drop(&mut self) {
        self.tenant.settle_tokens(self.estimate, self.tokens);
    }
}
