//! Transfers that placed requests have started, tracked until they finish or time out.

use std::collections::{BTreeMap, BTreeSet};

use smallvec::SmallVec;

use super::load_speeds::LoadSpeeds;
use crate::placement::{LOAD_SOURCES_MAX, LinkId, RESERVATIONS_MAX, RequestId};

/// Timeout for a transfer whose completion is never reported, so that a lost report does not make its link appear busy
/// forever.
const LOAD_IN_FLIGHT_MS_MAX: u64 = 30_000;

/// The bytes that one request loads over each link.
pub(super) type RequestLoads = SmallVec<[LinkLoad; LOAD_SOURCES_MAX]>;

/// The bytes that one request loads over one link.
#[derive(Clone, Copy, Debug)]
pub(super) struct LinkLoad {
    pub(super) link: LinkId,
    pub(super) bytes: u64,
}

/// The transfers of one request.
#[derive(Clone, Debug)]
struct StartedLoads {
    /// The time at which the transfers time out.
    ends_ms: u64,
    loads: RequestLoads,
}

/// The transfers in flight, by request.
#[derive(Clone, Debug, Default)]
pub(super) struct LoadsInFlight {
    requests: BTreeMap<RequestId, StartedLoads>,
    /// Requests by the time at which their transfers time out.
    ends: BTreeSet<(u64, RequestId)>,
}

impl LoadsInFlight {
    /// Counts the loads of a request as bytes in flight on their links, until [`Self::end`] or a timeout. Does nothing
    /// if the request is already counted, or if the table has [`RESERVATIONS_MAX`] requests.
    pub(super) fn begin(
        &mut self,
        request: RequestId,
        loads: RequestLoads,
        speeds: &mut LoadSpeeds,
        now_ms: u64,
    ) {
        if loads.is_empty() || self.requests.len() >= RESERVATIONS_MAX || self.requests.contains_key(&request)
        {
            return;
        }
        for LinkLoad { link, bytes } in &loads {
            speeds.begin_transfer(*link, *bytes);
        }
        let ends_ms = now_ms.saturating_add(LOAD_IN_FLIGHT_MS_MAX);
        self.ends.insert((ends_ms, request));
        self.requests.insert(request, StartedLoads { ends_ms, loads });
    }

    /// Subtracts the loads of a request from the bytes in flight on their links. Does nothing for an unknown request.
    pub(super) fn end(&mut self, request: RequestId, speeds: &mut LoadSpeeds) {
        if let Some(StartedLoads { ends_ms, loads }) = self.requests.remove(&request) {
            self.ends.remove(&(ends_ms, request));
            for LinkLoad { link, bytes } in loads {
                speeds.end_transfer(link, bytes);
            }
        }
    }

    /// Stops counting the transfers that have timed out.
    pub(super) fn expire(&mut self, speeds: &mut LoadSpeeds, now_ms: u64) {
        while let Some(&(ends_ms, request)) = self.ends.first()
            && ends_ms <= now_ms
        {
            self.end(request, speeds);
        }
    }
}
