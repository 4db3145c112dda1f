//! A request body, and the memory that the request reserves until its response ends.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::json::count_values;
use serde_json::Value;

use super::Tenant;
use crate::memory::{MemoryReservation, Provenance, VALUE_BYTES};
use crate::protocols::{ApiError, ErrorKind, JSON_VALUES_MAX, Protocol, parse_json};

/// Per-request memory, excluding the prompt: connections, tasks and the event buffer.
const REQUEST_BYTES: usize = 256 << 10;
/// Copies of a body that the parser makes if it has to repair invalid Unicode.
const PARSER_COPIES: usize = 2;
/// Copies of a parsed request that exist while it is converted and rendered.
const RENDER_COPIES: usize = 8;

/// The bytes that a client has sent.
pub struct RequestBody {
    bytes: Vec<u8>,
    memory: MemoryReservation,
    received_at: Instant,
}

/// The JSON of a request.
pub(crate) struct ParsedBody {
    pub(crate) json: Value,
    pub(crate) memory: RequestMemory,
    pub(crate) provenance: Provenance,
    pub(crate) parse_time: Duration,
}

/// The memory of a parsed request.
pub(crate) struct RequestMemory {
    reservation: MemoryReservation,
    /// The size of one parsed copy of the request, with the stored conversation that it continues.
    parsed_bytes: usize,
}

impl RequestBody {
    /// Returns an empty body, with the memory that every request needs.
    ///
    /// # Errors
    /// As [`MemoryReservation::resize`].
    pub fn new(tenant: &Tenant) -> Result<Self, ApiError> {
        let mut memory = tenant.open_reservation();
        memory.resize(REQUEST_BYTES)?;
        Ok(Self { bytes: Vec::new(), memory, received_at: Instant::now() })
    }

    /// Returns the number of bytes that have arrived.
    pub const fn size_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Reserves memory for the next `part` of the body, and appends it.
    ///
    /// # Errors
    /// As [`MemoryReservation::resize`].
    pub fn append(&mut self, part: &[u8]) -> Result<(), ApiError> {
        self.memory.resize(REQUEST_BYTES + self.bytes.len() + part.len())?;
        self.bytes.extend_from_slice(part);
        Ok(())
    }

    /// Waits for a preparation permit, reserves memory for the whole request, and parses the body.
    pub(crate) async fn parse(
        self,
        protocol: Protocol,
        tenant: &Arc<Tenant>,
    ) -> Result<ParsedBody, ApiError> {
        let turn = tenant.queue_preparation(PARSER_COPIES * self.bytes.len());
        let tenant = Arc::clone(tenant);
        turn.run(move || self.parse_blocking(protocol, &tenant)).await
    }

    fn parse_blocking(self, protocol: Protocol, tenant: &Tenant) -> Result<ParsedBody, ApiError> {
        let began = Instant::now();
        let values_max = count_values(&self.bytes, None);
        if values_max > JSON_VALUES_MAX {
            let message = format!("the body has {values_max} values; send at most {JSON_VALUES_MAX}");
            return Err(ApiError { message, kind: ErrorKind::TooLarge });
        }
        let mut text_bytes = self.bytes.len();
        let mut memory =
            RequestMemory { reservation: self.memory, parsed_bytes: text_bytes + values_max * VALUE_BYTES };
        // The text also exists as JSON for the engine, and first as a rendered prompt and then as tokens.
        memory.hold_beside_request(2 * text_bytes)?;
        let json = parse_json(&self.bytes)
            .map_err(|error| ApiError::invalid(format!("the body is not valid JSON: {error}")))?;

        if protocol == Protocol::Responses {
            text_bytes += tenant.memory().stored.referred_bytes(&json)?;
        }
        // The first count may have included every comma of the text.
        memory.parsed_bytes = text_bytes + count_parsed_values(&json) * VALUE_BYTES;
        memory.hold_beside_request(2 * text_bytes)?;
        Ok(ParsedBody {
            json,
            memory,
            provenance: Provenance::new(self.received_at),
            parse_time: began.elapsed(),
        })
    }
}

impl RequestMemory {
    /// Returns the size of one parsed copy of the request.
    pub(crate) const fn parsed_bytes(&self) -> usize {
        self.parsed_bytes
    }

    /// Returns the further memory that is needed while the prompt, or a prefix of it, is rendered.
    pub(crate) const fn render_bytes(&self) -> usize {
        RENDER_COPIES * self.parsed_bytes
    }

    /// Changes the reservation to the parsed request and `further_bytes`. Fails as [`MemoryReservation::resize`].
    pub(crate) fn hold_beside_request(&mut self, further_bytes: usize) -> Result<(), ApiError> {
        self.reservation.resize(REQUEST_BYTES + self.parsed_bytes + further_bytes)
    }

    /// Returns the memory to the pool, because the request has ended.
    pub(crate) fn release(&mut self) {
        self.reservation.release();
    }
}

/// Returns the number of values in parsed JSON. The parser limits the recursion depth.
fn count_parsed_values(json: &Value) -> usize {
    let inner_count = match json {
        Value::Array(values) => values.iter().map(count_parsed_values).sum(),
        Value::Object(fields) => fields.values().map(count_parsed_values).sum(),
        _ => 0,
    };
    1 + inner_count
}
