//! Memory for in-flight requests, whether they are arriving, waiting or running.
//!
//! Half of the pool is guaranteed to the tenants by their weights, so that no tenant can make another's requests fail
//! (INV-TENANT). The other half is shared. A request that does not fit is refused, because it would hold its body while it
//! waits.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::protocols::{ApiError, ErrorKind};

/// The bytes that the requests of all tenants hold.
pub struct RequestPool {
    capacity_bytes: usize,
    usage: Mutex<PoolUsage>,
}

#[derive(Default)]
struct PoolUsage {
    total_bytes: usize,
    /// The sum of the tenants' `common_bytes`.
    common_bytes: usize,
    /// The tenants that hold memory.
    tenants: HashMap<Arc<str>, TenantBytes>,
}

#[derive(Clone, Copy, Default)]
struct TenantBytes {
    total_bytes: usize,
    /// The part of `total_bytes` that exceeds the tenant's guarantee.
    common_bytes: usize,
}

/// Memory reserved from a [`RequestPool`], which is released when this is dropped.
pub struct MemoryReservation {
    pool: Arc<RequestPool>,
    tenant: Arc<str>,
    guaranteed_bytes: usize,
    size_bytes: usize,
}

impl RequestPool {
    pub(super) fn new(capacity_bytes: usize) -> Self {
        Self { capacity_bytes, usage: Mutex::default() }
    }

    /// Returns an empty reservation for a tenant that has `weight_share` of the total tenant weight.
    pub fn open(self: &Arc<Self>, tenant: &str, weight_share: f64) -> MemoryReservation {
        let guaranteed_bytes = (self.half_bytes() as f64 * weight_share) as usize;
        MemoryReservation { pool: Arc::clone(self), tenant: tenant.into(), guaranteed_bytes, size_bytes: 0 }
    }

    /// Returns the bytes that are reserved.
    pub fn used_bytes(&self) -> usize {
        self.usage.lock().total_bytes
    }

    const fn half_bytes(&self) -> usize {
        self.capacity_bytes / 2
    }
}

impl MemoryReservation {
    /// Resizes the reservation. Shrinking never fails.
    ///
    /// # Errors
    /// [`ErrorKind::MemoryFull`]: other requests hold the memory. [`ErrorKind::TooLarge`]: the size can never fit.
    pub fn resize(&mut self, size_bytes: usize) -> Result<(), ApiError> {
        if self.resize_within(size_bytes, self.pool.capacity_bytes) {
            return Ok(());
        }
        let bytes_max = self.guaranteed_bytes + self.pool.half_bytes();
        if size_bytes > bytes_max {
            let message = format!(
                "the request needs {size_bytes} bytes of memory, and the gateway allows {bytes_max}; send a smaller one"
            );
            return Err(ApiError { message, kind: ErrorKind::TooLarge });
        }
        metrics::counter!("hearth_gateway_memory_refusals_total").increment(1);
        let message = "the gateway's memory for requests is full; retry later".into();
        Err(ApiError { message, kind: ErrorKind::MemoryFull })
    }

    /// Resizes the reservation for optional work, and returns whether that succeeded. Such work exceeds the tenant's
    /// guarantee only while an eighth of the pool is free, so that it leaves memory for requests. Hints matter most under
    /// overload.
    pub fn resize_if_spare(&mut self, size_bytes: usize) -> bool {
        self.resize_within(size_bytes, self.pool.capacity_bytes / 8 * 7)
    }

    /// Returns all memory to the pool.
    pub fn release(&mut self) {
        self.resize_within(0, 0);
    }

    /// Changes the size, and returns whether it has. The reservation takes common memory only while the whole pool uses at
    /// most `pool_bytes_max`.
    fn resize_within(&mut self, size_bytes: usize, pool_bytes_max: usize) -> bool {
        let mut usage = self.pool.usage.lock();
        let old = usage.tenants.get(&self.tenant).copied().unwrap_or_default();
        let tenant_bytes = old.total_bytes - self.size_bytes + size_bytes;
        let new = TenantBytes {
            total_bytes: tenant_bytes,
            common_bytes: tenant_bytes.saturating_sub(self.guaranteed_bytes),
        };
        let total_bytes = usage.total_bytes - old.total_bytes + new.total_bytes;
        let common_bytes = usage.common_bytes - old.common_bytes + new.common_bytes;

        let fits = if new.common_bytes == 0 {
            // The guarantees of old and new settings together may exceed their half.
            total_bytes <= self.pool.capacity_bytes
        } else {
            common_bytes <= self.pool.half_bytes() && total_bytes <= pool_bytes_max
        };
        if size_bytes > self.size_bytes && !fits {
            return false;
        }

        usage.total_bytes = total_bytes;
        usage.common_bytes = common_bytes;
        if tenant_bytes == 0 {
            usage.tenants.remove(&self.tenant);
        } else {
            usage.tenants.insert(Arc::clone(&self.tenant), new);
        }
        self.size_bytes = size_bytes;
        true
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.release();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reserves single bytes for a tenant until the pool refuses one.
    fn fill(pool: &Arc<RequestPool>, tenant: &str, weight_share: f64) -> Vec<MemoryReservation> {
        let mut reservations = Vec::new();
        loop {
            let mut reservation = pool.open(tenant, weight_share);
            if let Err(error) = reservation.resize(1) {
                assert_eq!(error.kind, ErrorKind::MemoryFull);
                return reservations;
            }
            reservations.push(reservation);
        }
    }

    #[test]
    fn each_of_many_tenants_keeps_its_guarantee_and_all_stay_within_the_pool() {
        let pool = Arc::new(RequestPool::new(1_280));
        let held: Vec<_> = (0..64).map(|tenant| fill(&pool, &tenant.to_string(), 1.0 / 64.0)).collect();
        assert_eq!(held[0].len(), 640 + 10);
        assert!(held[1..].iter().all(|reservations| reservations.len() == 10));
        assert_eq!(pool.used_bytes(), 1_280);

        drop(held);
        assert_eq!(fill(&pool, "alone", 1.0).len(), 1_280);
        assert!(pool.usage.lock().tenants.is_empty(), "INV-LEAK");
    }

    #[test]
    fn optional_work_leaves_an_eighth_of_the_pool_to_requests() {
        let pool = Arc::new(RequestPool::new(1_000));
        let mut hints = pool.open("a", 0.9);
        assert!(!hints.resize_if_spare(876));
        assert!(hints.resize_if_spare(875));
        assert!(pool.open("b", 0.1).resize_if_spare(50), "that is its guarantee");
        assert_eq!(fill(&pool, "a", 0.9).len(), 75);
    }

    #[test]
    fn a_request_that_can_never_fit_is_not_invited_to_retry() {
        let pool = Arc::new(RequestPool::new(1_000));
        let error = pool.open("a", 0.5).resize(751).expect_err("the other tenant has a guarantee");
        assert_eq!(error.kind, ErrorKind::TooLarge);
    }
}
