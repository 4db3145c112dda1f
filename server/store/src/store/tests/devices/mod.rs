//! Devices that fail or delay their transfers.

pub(super) mod faulty;
pub(super) mod queued;
