//! Per-link transfer time model.

use std::collections::BTreeMap;

use hearth_proto::{Classified, ErrorKind, Tier};

use super::fit::LeastSquaresFit;
use super::range::{RangeError, check, check_count};
use super::{PLACEMENT_SECONDS_MAX, PLACEMENT_SECONDS_MIN};

/// Link estimation window: after this many newer transfers, a measurement's weight has dropped to about a third.
const LINK_WINDOW_TRANSFERS: u32 = 64;
/// Maximum number of links for which one router keeps measurements.
const LINKS_MAX: usize = 65_536;
/// Bytes in one transfer.
pub(super) const LINK_TRANSFER_BYTES_MAX: u64 = 1 << 42;
/// Bandwidth of the fastest link, in bytes per second.
const LINK_BYTES_PER_SECOND_MAX: f64 = 1e15;

const _: () = assert!(LINK_WINDOW_TRANSFERS > 1);

/// The duration of a transfer over a link: `start + bytes / bandwidth` seconds. The start includes the wait for
/// transfers in flight.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LinkSpeed {
    /// Time before the first byte arrives.
    start_s: f64,
    /// Time for each byte.
    byte_s: f64,
}

/// A measured transfer.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct TransferReport {
    /// Transferred bytes.
    pub bytes: u64,
    /// Bytes from other transfers that were in flight on the link when this transfer started.
    pub ahead_bytes: u64,
    /// Time from the request to the arrival of the last byte.
    pub seconds: f64,
}

/// The learned latency and bandwidth of one link, and the bytes in flight on it.
///
/// The model learns like a [`PrefillModel`](super::PrefillModel), with the same bounds. The model assumes that a link
/// performs transfers sequentially, so that a new one waits for all bytes in flight.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LinkModel {
    prior: LinkSpeed,
    fit: LeastSquaresFit<2>,
    in_flight_bytes: u64,
}

impl LinkSpeed {
    /// Creates the speed of an idle link.
    ///
    /// *Units*: seconds, bytes per second.
    ///
    /// # Errors
    /// [`RangeError`] if the latency is not from zero to `PLACEMENT_SECONDS_MAX`, or the bandwidth not from one to
    /// `LINK_BYTES_PER_SECOND_MAX`; the caller corrects it.
    pub fn new(latency_s: f64, bytes_per_second: f64) -> Result<Self, RangeError> {
        let latency_s = check("latency in seconds", latency_s, 0.0, PLACEMENT_SECONDS_MAX)?;
        let bandwidth = check("bytes per second", bytes_per_second, 1.0, LINK_BYTES_PER_SECOND_MAX)?;
        Ok(Self { start_s: latency_s, byte_s: 1.0 / bandwidth })
    }

    /// Returns the duration of a transfer.
    ///
    /// *Units*: seconds.
    #[inline]
    pub fn seconds(&self, bytes: u64) -> f64 {
        self.start_s + self.byte_s * bytes as f64
    }

    /// Returns the time before the first byte arrives, in seconds.
    pub const fn start_s(&self) -> f64 {
        self.start_s
    }

    /// Returns the bandwidth in bytes per second.
    pub fn bytes_per_second(&self) -> f64 {
        1.0 / self.byte_s
    }
}

impl LinkModel {
    /// Creates a model from a prior. A zero latency in the prior stays zero.
    pub fn new(prior: LinkSpeed) -> Self {
        let fit = LeastSquaresFit::new(LINK_WINDOW_TRANSFERS);
        Self { prior, fit, in_flight_bytes: 0 }
    }

    /// Updates the link's latency and bandwidth estimates with a measured transfer.
    ///
    /// # Errors
    /// [`RangeError`] if the report is impossible: no bytes, more than `LINK_TRANSFER_BYTES_MAX`, or a duration that is not a
    /// number, not positive, or above `PLACEMENT_SECONDS_MAX`. The model is unchanged. Such a report indicates a bug in the
    /// sender.
    pub fn report(&mut self, transfer: TransferReport) -> Result<(), RangeError> {
        let TransferReport { bytes, ahead_bytes, seconds } = transfer;
        check_count("bytes of a transfer", bytes, 1, LINK_TRANSFER_BYTES_MAX)?;
        check_count("bytes ahead of a transfer", ahead_bytes, 0, LINK_TRANSFER_BYTES_MAX)?;
        check("seconds of a transfer", seconds, PLACEMENT_SECONDS_MIN, PLACEMENT_SECONDS_MAX)?;

        // The fit learns one factor for the prior's latency and one for its time per byte. The transfer has also waited
        // for the bytes that were ahead of it.
        let terms = [self.prior.start_s, self.prior.byte_s * (bytes + ahead_bytes) as f64];
        let prior_s: f64 = terms.iter().sum();
        let shares = terms.map(|term| term / prior_s);
        self.fit.learn(shares, seconds / prior_s);
        Ok(())
    }

    /// Counts the bytes of a transfer as in flight, so that later transfers are predicted to wait for them. The caller
    /// passes the same number to [`Self::end_transfer`] later.
    pub fn begin_transfer(&mut self, bytes: u64) {
        self.in_flight_bytes = self.in_flight_bytes.saturating_add(bytes);
    }

    /// Subtracts a completed or failed transfer from the bytes in flight.
    pub fn end_transfer(&mut self, bytes: u64) {
        self.in_flight_bytes = self.in_flight_bytes.saturating_sub(bytes);
    }

    /// Returns the total size of the transfers in flight on this link.
    pub const fn in_flight_bytes(&self) -> u64 {
        self.in_flight_bytes
    }

    /// Returns the predicted speed of a transfer that starts now. Its start time includes the wait for the bytes in
    /// flight.
    pub fn speed(&self) -> LinkSpeed {
        let [latency_factor, byte_factor] = self.fit.factors();
        let latency_s = self.prior.start_s * latency_factor;
        let byte_s = self.prior.byte_s * byte_factor;
        let wait_s = byte_s * self.in_flight_bytes as f64;
        LinkSpeed { start_s: latency_s + wait_s, byte_s }
    }
}

/// A path from a transfer source to a worker. The caller assigns the ids, for example one per node pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PathId(pub u64);

/// A link: the tier from which bytes are read, and the path to the worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId {
    /// The tier at the source.
    pub tier: Tier,
    /// The path from the source.
    pub path: PathId,
}

/// A [`LinkModel`] for each link, up to `LINKS_MAX`.
#[derive(Clone, Debug, Default)]
pub struct LinkModels {
    models: BTreeMap<LinkId, LinkModel>,
}

/// Why a link operation was rejected.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
pub enum LinkError {
    /// The measurement is impossible, which indicates a defect of its sender.
    #[error(transparent)]
    InvalidTransfer(#[from] RangeError),
    /// The link was not added. The caller adds it with its prior.
    #[error("the link is unknown: add it before its first report")]
    Unknown,
    /// The table already has `LINKS_MAX` links. The caller frees entries by removing the links of workers that no
    /// longer exist.
    #[error("the router measures its maximum of {LINKS_MAX} links: remove those of removed workers")]
    Full,
}

impl Classified for LinkError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::InvalidTransfer(error) => error.kind(),
            Self::Unknown => ErrorKind::FixRequest,
            Self::Full => ErrorKind::Stop,
        }
    }
}

impl LinkModels {
    /// Adds a link with a prior. An existing link is not changed.
    ///
    /// # Errors
    /// [`LinkError::Full`]; the caller removes the links of removed workers.
    pub fn add(&mut self, id: LinkId, prior: LinkSpeed) -> Result<(), LinkError> {
        if self.models.contains_key(&id) {
            return Ok(());
        }
        if self.models.len() >= LINKS_MAX {
            return Err(LinkError::Full);
        }
        self.models.insert(id, LinkModel::new(prior));
        Ok(())
    }

    /// Removes a link.
    pub fn remove(&mut self, id: LinkId) {
        self.models.remove(&id);
    }

    /// Learns from a measured transfer.
    ///
    /// # Errors
    /// [`LinkError::InvalidTransfer`] for an impossible measurement, [`LinkError::Unknown`] for a link that was not
    /// added.
    pub fn report(&mut self, id: LinkId, transfer: TransferReport) -> Result<(), LinkError> {
        let model = self.models.get_mut(&id).ok_or(LinkError::Unknown)?;
        model.report(transfer).map_err(LinkError::InvalidTransfer)
    }

    /// Returns the model of a link, to update its bytes in flight.
    pub fn model_mut(&mut self, id: LinkId) -> Option<&mut LinkModel> {
        self.models.get_mut(&id)
    }

    /// Returns the speed of a link for the next transfer, or `None` if the link was not added.
    pub fn speed(&self, id: LinkId) -> Option<LinkSpeed> {
        self.models.get(&id).map(LinkModel::speed)
    }
}
