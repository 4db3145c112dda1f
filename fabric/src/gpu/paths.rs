//! The paths by which blocks reach a GPU, and which ones are in use.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hearth_proto::limits::RDMA_ROUTE_PAUSE_MIN;
use parking_lot::Mutex;

/// The first pause of GPUDirect after a failure. The same failures also pause the RDMA device. This pause is the longer
/// one, so that the device's next connection uses host memory.
const PAUSE_MIN: Duration = Duration::from_secs(4);
/// The factor by which the pause grows if GPUDirect fails again within [`PAUSE_MAX`] after the last pause.
const PAUSE_FACTOR: u32 = 4;
/// The longest GPUDirect pause, reached at the fourth consecutive failure. It is long, because each new attempt may cost a
/// load half its time, and host memory is almost as fast.
const PAUSE_MAX: Duration = PAUSE_MIN.saturating_mul(PAUSE_FACTOR.pow(3));
/// Consecutive connections that must close without a block in the ring before GPUDirect is paused. A single one may be due to
/// a node failure.
const FAILED_CONNECTIONS_MAX: u32 = 2;
/// The problem that is reported while GPUDirect fails.
const FAILURE_TEXT: &str = "blocks that the RDMA device writes to the GPU do not arrive intact; GPUDirect is tried again \
                            later; if this lasts, turn off ACS and set iommu=pt between the NIC and the GPU";

const _: () = assert!(
    RDMA_ROUTE_PAUSE_MIN.as_millis() * 2_u128.pow(FAILED_CONNECTIONS_MAX - 1) < PAUSE_MIN.as_millis(),
    "GPUDirect must still be paused when the client connects again after the same failures"
);

/// How a block reaches a GPU's ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GpuPath {
    /// The RDMA device beside the GPU copies the block from the arena of a node on this host into the ring.
    Loopback,
    /// CPUs copy the block from a node on this host into pinned memory, which the copy engine reads.
    Shm,
    /// The RDMA device of a node writes into the ring.
    GpuDirect,
    /// The RDMA device of a node writes into staging memory, which the copy engine reads.
    RdmaHost,
    /// A CPU copies the block from a socket into staging memory, which the copy engine reads.
    Tcp,
}

impl GpuPath {
    /// All paths, in preference order.
    pub const ALL: [Self; 5] = [Self::Loopback, Self::Shm, Self::GpuDirect, Self::RdmaHost, Self::Tcp];

    /// Returns the name for output and metric labels.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Loopback => "loopback",
            Self::Shm => "shm",
            Self::GpuDirect => "gpudirect",
            Self::RdmaHost => "rdma_host",
            Self::Tcp => "tcp",
        }
    }
}

/// Usage and health for one GPU's paths.
///
/// GPUDirect is *disabled* if the host's configuration prevents it. After a failure it is only *paused* (INV-RECOVER).
#[derive(Default)]
pub struct GpuPaths {
    loaded_bytes: [AtomicU64; GpuPath::ALL.len()],
    bytes_per_second: Mutex<[Option<f64>; GpuPath::ALL.len()]>,
    disabled_reason: OnceLock<String>,
    direct_health: Mutex<DirectHealth>,
    /// Why the first RDMA device that could not register the ring has failed.
    ring_refusal: OnceLock<String>,
    /// At least one RDMA device has registered the ring.
    is_ring_registered: AtomicBool,
}

impl GpuPaths {
    /// Returns the block bytes that have arrived intact on a path.
    pub fn loaded_bytes(&self, path: GpuPath) -> u64 {
        self.loaded_bytes[path as usize].load(Ordering::Relaxed)
    }

    /// Returns the rate measured by the path's last probe.
    pub fn bytes_per_second(&self, path: GpuPath) -> Option<f64> {
        self.bytes_per_second.lock()[path as usize]
    }

    /// Records the rate that a probe has measured.
    pub fn record_rate(&self, path: GpuPath, bytes_per_second: f64) {
        self.bytes_per_second.lock()[path as usize] = Some(bytes_per_second);
    }

    /// Returns why RDMA devices do not write directly into this GPU (GPUDirect), and how to fix that. Returns `None` if
    /// no problem is known. After a failed transfer, the problem is reported until a block arrives intact again.
    pub fn gpudirect_problem(&self) -> Option<&str> {
        if let Some(reason) = self.disabled_reason.get() {
            return Some(reason);
        }
        if let Some(refusal) = self.ring_problem() {
            return Some(refusal);
        }
        if self.direct_health.lock().is_failing {
            return Some(FAILURE_TEXT);
        }
        None
    }

    /// Whether RDMA devices may write into the ring now.
    pub fn allows_gpudirect(&self) -> bool {
        self.disabled_reason.get().is_none() && !self.direct_health.lock().is_paused(Instant::now())
    }

    /// Returns why no RDMA device can write into the GPU's ring: the error of the first device that failed to register
    /// it. Returns `None` if no device has failed, or if any device has registered the ring.
    fn ring_problem(&self) -> Option<&str> {
        if self.is_ring_registered.load(Ordering::Relaxed) {
            return None;
        }
        self.ring_refusal.get().map(String::as_str)
    }

    /// Records that an RDMA device has registered the ring.
    pub(crate) fn record_ring_registration(&self) {
        self.is_ring_registered.store(true, Ordering::Relaxed);
    }

    /// Records and logs why an RDMA device cannot register the ring.
    pub(crate) fn record_ring_refusal(&self, reason: String) {
        tracing::warn!("gpu: RDMA through this device passes through host memory: {reason}");
        self.ring_refusal.get_or_init(|| reason);
    }

    /// Makes all later RDMA transfers pass through staging memory. The first reason is kept and logged.
    pub fn disable_gpudirect(&self, reason: &str) {
        if self.disabled_reason.set(reason.to_owned()).is_ok() {
            tracing::warn!("gpu: RDMA passes through host memory: {reason}");
        }
    }

    /// Records that a block of `len` bytes has reached the GPU on `path`. `is_intact` is whether its checksum matched,
    /// and only intact blocks are counted. A damaged block on the GPUDirect path pauses GPUDirect.
    pub(crate) fn record(&self, path: GpuPath, len: usize, is_intact: bool) {
        if is_intact {
            self.loaded_bytes[path as usize].fetch_add(len as u64, Ordering::Relaxed);
        }

        if path != GpuPath::GpuDirect {
            return;
        }
        if is_intact {
            self.update_health(DirectHealth::record_intact_block);
        } else {
            self.update_health(DirectHealth::pause);
        }
    }

    /// Records that a connection has closed after its node was asked to write into the ring, and that no block has arrived by
    /// GPUDirect since that request. GPUDirect is paused after [`FAILED_CONNECTIONS_MAX`] such connections in a row.
    pub(crate) fn record_failed_connection(&self) {
        self.update_health(DirectHealth::record_failed_connection);
    }

    /// Updates the GPUDirect health by calling `event` with the current time. Logs when GPUDirect starts failing, and when it
    /// works again.
    fn update_health(&self, event: fn(&mut DirectHealth, Instant)) {
        let mut health = self.direct_health.lock();
        let was_failing = health.is_failing;
        event(&mut health, Instant::now());

        if health.is_failing == was_failing {
            return;
        }
        if health.is_failing {
            tracing::warn!("gpu: RDMA passes through host memory: {FAILURE_TEXT}");
        } else {
            tracing::info!("gpu: GPUDirect works again");
        }
    }
}

/// The failures of GPUDirect, and the pause that follows them. Pure: time is passed in.
#[derive(Default)]
struct DirectHealth {
    /// The end of the last pause.
    paused_until: Option<Instant>,
    /// The length of the last pause.
    pause: Duration,
    /// No block has arrived intact since the last pause.
    is_failing: bool,
    /// Connections that have failed since the last intact block.
    failed_connections: u32,
}

impl DirectHealth {
    fn is_paused(&self, now: Instant) -> bool {
        self.paused_until.is_some_and(|until| now < until)
    }

    /// Resets the failure streak, because a block has arrived intact by GPUDirect.
    fn record_intact_block(&mut self, now: Instant) {
        // A block that arrives during a pause was requested before the failure.
        if !self.is_paused(now) {
            self.is_failing = false;
            self.failed_connections = 0;
        }
    }

    fn record_failed_connection(&mut self, now: Instant) {
        self.failed_connections = self.failed_connections.saturating_add(1);
        if self.failed_connections >= FAILED_CONNECTIONS_MAX {
            self.pause(now);
        }
    }

    /// Pauses GPUDirect after a failure. The pause grows by [`PAUSE_FACTOR`] if the previous one has ended less than
    /// [`PAUSE_MAX`] ago.
    fn pause(&mut self, now: Instant) {
        // The blocks in flight fail together, so further failures during a pause do not extend it.
        if self.is_paused(now) {
            return;
        }

        let has_failed_recently = self.paused_until.is_some_and(|until| now < until + PAUSE_MAX);
        self.pause = if has_failed_recently { PAUSE_MAX.min(self.pause * PAUSE_FACTOR) } else { PAUSE_MIN };
        self.paused_until = Some(now + self.pause);
        self.is_failing = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_failures_lengthen_the_pause_even_between_intact_blocks() {
        let mut now = Instant::now();
        let mut health = DirectHealth::default();
        for seconds in [4, 16, 64, 256, 256] {
            health.pause(now);
            health.pause(now);
            now += Duration::from_secs(seconds - 1);
            health.record_intact_block(now);
            assert!(health.is_paused(now) && health.is_failing, "{seconds} s");
            now += Duration::from_secs(1);
            health.record_intact_block(now);
            assert!(!health.is_paused(now) && !health.is_failing, "{seconds} s");
        }
        now += PAUSE_MAX;
        health.pause(now);
        assert!(!health.is_paused(now + PAUSE_MIN), "a long time without failures resets the pause");
    }

    #[test]
    fn only_consecutive_failed_connections_pause_gpudirect() {
        let now = Instant::now();
        let mut health = DirectHealth::default();
        health.record_failed_connection(now);
        health.record_intact_block(now);
        health.record_failed_connection(now);
        assert!(!health.is_paused(now));
        health.record_failed_connection(now);
        assert!(health.is_paused(now));
    }
}
