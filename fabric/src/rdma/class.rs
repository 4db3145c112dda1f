//! The class of service for RDMA packets.

use std::sync::LazyLock;

use crate::drivers::nccl;

/// The highest service level of InfiniBand.
const SERVICE_LEVEL_MAX: u8 = 15;

/// A connection's packet class. The connecting side chooses it for both directions.
///
/// The default comes from `HEARTH_RDMA_TRAFFIC_CLASS` and `HEARTH_RDMA_SERVICE_LEVEL`, or else from `NCCL_IB_TC` and
/// `NCCL_IB_SL`. `None` leaves the choice to the system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RdmaClass {
    /// On RoCE: the byte of the IP header with DSCP and ECN, by which switches select the lossless queue.
    pub traffic_class: Option<u8>,
    /// On InfiniBand: the service level, from 0 to 15.
    pub service_level: Option<u8>,
}

impl Default for RdmaClass {
    fn default() -> Self {
        static FROM_ENVIRONMENT: LazyLock<RdmaClass> = LazyLock::new(|| RdmaClass {
            traffic_class: read_number(["HEARTH_RDMA_TRAFFIC_CLASS", "NCCL_IB_TC"], u8::MAX),
            service_level: read_number(["HEARTH_RDMA_SERVICE_LEVEL", "NCCL_IB_SL"], SERVICE_LEVEL_MAX),
        });
        *FROM_ENVIRONMENT
    }
}

/// Returns the number in Hearth's environment variable, or else in NCCL's setting, from 0 to `limit`. Invalid values are
/// logged and skipped. As for NCCL, the value -1 selects the system's default, for which the result is `None`.
fn read_number([own_name, nccl_name]: [&str; 2], limit: u8) -> Option<u8> {
    let own = std::env::var(own_name).ok().map(|text| (own_name, text.trim().parse().ok(), text));
    let borrowed = nccl::read_setting(nccl_name).map(|text| (nccl_name, nccl::parse_number(&text), text));
    for (name, number, text) in own.into_iter().chain(borrowed) {
        match number {
            Some(-1) => return None,
            Some(number) if (0..=i64::from(limit)).contains(&number) => return Some(number as u8),
            _ => tracing::warn!("ignored {name}={text}: set it to a decimal number from 0 to {limit}"),
        }
    }
    None
}
