//! Limits for gRPC requests, checked before they are decoded (INV-BOUND).
//!
//! An empty list element takes two bytes on the wire, but needs up to 60 times that when it is decoded. A message's length
//! therefore does not bound its memory and CPU time, and its fields are counted too.
//!
//! *Source*: <https://protobuf.dev/programming-guides/encoding/>.

use hearth_proto::limits::schema::MessageType;
use hearth_proto::limits::{
    CHAIN_BLOCKS_MAX, GRPC_MESSAGE_BYTES_MAX, LOOKUP_BLOCKS_MAX, ROUTER_REQUEST_BYTES_MAX,
};
use tonic::Status;

/// Default request size limit. It fits the keys for a maximum-length chain.
const KEYS_BYTES_MAX: usize = 64 * CHAIN_BLOCKS_MAX;
/// Maximum number of fields in a message, excluding nested messages' fields. A packed list counts as one field.
const OUTER_FIELDS_MAX: usize = 2 * CHAIN_BLOCKS_MAX;
/// Fields of a message, with nested ones.
const FIELDS_MAX: usize = 24 * CHAIN_BLOCKS_MAX;
/// Nodes may send this many times the fields of a client.
const NODE_FIELDS_FACTOR: usize = 4;
/// Longest request of a node, except those that carry log entries or an HTTP request as bytes.
const NODE_BYTES_MAX: usize = 8 << 20;

/// The proto3 wire types. A field key holds the wire type in its three lowest bits, and the field number in the higher bits.
const WIRE_TYPE_BITS: u32 = 3;
const WIRE_TYPE_MASK: u64 = (1 << WIRE_TYPE_BITS) - 1;
const WIRE_VARINT: u64 = 0;
const WIRE_FIXED_64: u64 = 1;
const WIRE_LENGTH_DELIMITED: u64 = 2;
const WIRE_FIXED_32: u64 = 5;

/// Checks the messages of one call while they arrive.
pub(super) struct MessageLimits {
    bytes_max: usize,
    /// Factor for the limits of fields.
    fields_factor: usize,
    request_type: Option<MessageType>,
    scan: FieldScan,
}

/// Progress within one message.
#[derive(Default)]
struct FieldScan {
    /// Bytes of the message that were read or skipped.
    position: usize,
    /// Position at which the current value ends, if it is skipped.
    value_end: usize,
    /// The nested messages that contain the position, the innermost one last.
    nested: Vec<NestedMessage>,
    /// The key of the field whose value or length is read. `None` while a key is read.
    key: Option<u64>,
    /// The part of the current varint that has arrived, and its length.
    varint: u64,
    varint_bits: u32,
    /// Field counts so far, excluding and including nested messages.
    outer_fields: usize,
    fields: usize,
}

/// A message in a field of another one.
struct NestedMessage {
    /// Position in the outermost message at which this one ends.
    end: usize,
    message_type: MessageType,
}

impl MessageLimits {
    /// Returns the limits for the request messages of the gRPC method `path`. Calls between nodes, lookups, and calls that
    /// carry prompts may be larger than the others.
    pub(super) fn of_call(path: &str, is_of_node: bool) -> Self {
        let (service, method) = path.rsplit_once('/').unwrap_or_default();
        let chains = if method == "LookupBlocks" { LOOKUP_BLOCKS_MAX / CHAIN_BLOCKS_MAX } else { 1 };
        let bytes_max = match (service, method) {
            ("/hearth.router.v1.Router", "LookupPrefix" | "PlacePrompt" | "HintPrompt" | "ExplainMiss")
            | ("/hearth.router.v1.Engines", "ReportEngine") => ROUTER_REQUEST_BYTES_MAX,
            // The path of the forwarded request is at most as long as its headers.
            (_, "ForwardHttp") => ROUTER_REQUEST_BYTES_MAX + (64 << 10),
            ("/hearth.v1.Raft", _) => GRPC_MESSAGE_BYTES_MAX,
            _ if is_of_node => NODE_BYTES_MAX,
            _ => chains * KEYS_BYTES_MAX,
        };
        let fields_factor = if is_of_node { NODE_FIELDS_FACTOR.max(chains) } else { chains };
        Self {
            bytes_max,
            fields_factor,
            request_type: MessageType::of_request(path),
            scan: FieldScan::default(),
        }
    }

    /// Starts the scan of the next message, whose length is `bytes`. Fails if that exceeds the limit.
    pub(super) fn begin(&mut self, bytes: usize) -> Result<(), Status> {
        self.scan = FieldScan::default();
        if bytes > self.bytes_max {
            let limit = self.bytes_max;
            return Err(Status::out_of_range(format!("the message has {bytes} bytes; send at most {limit}")));
        }
        Ok(())
    }

    /// Scans the next bytes of the current message without decoding them, and returns the number of fields that start in
    /// them. `data` may end anywhere, even within a number. Fails if the message has too many fields or is not valid proto3.
    pub(super) fn read(&mut self, data: &[u8]) -> Result<usize, Status> {
        let scan = &mut self.scan;
        let data_start = scan.position;
        let fields_before = scan.fields;
        loop {
            // Only varints are read: keys, numbers and lengths. Other values are skipped, and may end in a later part.
            scan.position = scan.position.max(scan.value_end);
            let Some(&byte) = data.get(scan.position - data_start) else { break };
            let begins_field = scan.key.is_none() && scan.varint_bits == 0;
            if begins_field {
                scan.begin_field(self.fields_factor)?;
            }
            let Some(varint) = scan.read_varint_byte(byte)? else { continue };
            match scan.key.take() {
                None => scan.process_key(varint)?,
                Some(key) => scan.process_varint_after_key(key, varint, self.request_type),
            }
        }
        scan.position = data_start + data.len();
        Ok(scan.fields - fields_before)
    }
}

impl FieldScan {
    /// Counts the field that starts at the current position, after leaving the nested messages that have ended before it.
    /// Fails if the message has more fields than `factor` times [`OUTER_FIELDS_MAX`] or [`FIELDS_MAX`].
    fn begin_field(&mut self, factor: usize) -> Result<(), Status> {
        while self.nested.last().is_some_and(|message| message.end <= self.position) {
            self.nested.pop();
        }
        self.fields += 1;
        if self.nested.is_empty() {
            self.outer_fields += 1;
        }

        if self.outer_fields > factor * OUTER_FIELDS_MAX || self.fields > factor * FIELDS_MAX {
            return Err(Status::invalid_argument(format!(
                "the message has too many fields; send at most {CHAIN_BLOCKS_MAX} elements in a list, and pack lists \
                 of numbers"
            )));
        }
        Ok(())
    }

    /// Adds a byte to the current varint, and returns the varint if this was its last byte.
    fn read_varint_byte(&mut self, byte: u8) -> Result<Option<u64>, Status> {
        self.position += 1;
        // A byte has seven bits of the number. Its highest bit is set if more bytes follow.
        let bits = u64::from(byte & 0x7f).checked_shl(self.varint_bits).ok_or_else(invalid_message)?;
        self.varint |= bits;
        self.varint_bits += 7;
        if byte & 0x80 != 0 {
            return Ok(None);
        }
        self.varint_bits = 0;
        Ok(Some(std::mem::take(&mut self.varint)))
    }

    /// Decides from the wire type in a field's key how the scan continues. If a varint follows (the value or its length),
    /// the key is kept until that varint is read. A value of fixed length is skipped.
    fn process_key(&mut self, key: u64) -> Result<(), Status> {
        match key & WIRE_TYPE_MASK {
            WIRE_VARINT | WIRE_LENGTH_DELIMITED => self.key = Some(key),
            WIRE_FIXED_64 => self.value_end = self.position + 8,
            WIRE_FIXED_32 => self.value_end = self.position + 4,
            _ => return Err(invalid_message()),
        }
        Ok(())
    }

    /// Processes the varint that follows a field's `key`, which is either the field's value or the value's length.
    /// `request_type` is the outermost message's type.
    fn process_varint_after_key(&mut self, key: u64, varint: u64, request_type: Option<MessageType>) {
        if key & WIRE_TYPE_MASK != WIRE_LENGTH_DELIMITED {
            // The varint was the whole value.
            return;
        }
        let value_bytes = usize::try_from(varint).unwrap_or(usize::MAX);
        let end = self.position.saturating_add(value_bytes);

        let enclosing_type = match self.nested.last() {
            Some(message) => Some(message.message_type),
            None => request_type,
        };
        let field_number = key >> WIRE_TYPE_BITS;
        match enclosing_type.and_then(|enclosing| enclosing.of_field(field_number)) {
            // The fields of a nested message count too, so the scan continues inside it.
            Some(message_type) => self.nested.push(NestedMessage { end, message_type }),
            // Strings, bytes, packed lists and unknown fields are skipped.
            None => self.value_end = end,
        }
    }
}

fn invalid_message() -> Status {
    Status::invalid_argument("the message is not valid proto3; encode it with a protobuf library")
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use hearth_proto::{router, v1};
    use prost::Message;

    use super::*;

    const REPORT: &str = "/hearth.router.v1.Router/ReportMeasurements";

    /// Returns the number of fields of a message that is within the limits.
    fn check(path: &str, message: &impl Message, part_bytes: usize) -> Option<usize> {
        let (mut limits, bytes) =
            (MessageLimits::of_call(path, path.starts_with("/hearth.v1.Raft/")), message.encode_to_vec());
        limits.begin(bytes.len()).ok()?;
        bytes.chunks(part_bytes).map(|part| limits.read(part).ok()).sum()
    }

    /// Returns a report with four fields for each prefill.
    fn report(prefills: usize) -> router::ReportMeasurementsRequest {
        let prefill = router::PrefillMeasure { new_tokens: 100_000, cached_tokens: 1, seconds: 0.1 };
        router::ReportMeasurementsRequest { prefills: vec![prefill; prefills], ..Default::default() }
    }

    fn lookup(tokens: usize, hashes: usize) -> router::LookupPrefixRequest {
        let stored = router::StoredChain { prefix_hashes: vec![Bytes::new(); hashes], ..Default::default() };
        let (token_ids, stored) = (vec![u32::MAX; tokens], Some(stored));
        router::LookupPrefixRequest { chain: Some(router::Chain { token_ids, stored, ..Default::default() }) }
    }

    #[test]
    fn fields_are_counted_however_a_message_is_split() {
        for part_bytes in 1..300 {
            assert_eq!(check(REPORT, &report(3), part_bytes), Some(3 * 4));
            assert_eq!(
                check("/hearth.router.v1.Router/LookupPrefix", &lookup(64, 2), part_bytes),
                Some(3 + 2)
            );
        }
    }

    #[test]
    fn the_largest_valid_requests_pass() {
        assert!(check(REPORT, &report(CHAIN_BLOCKS_MAX), 1 << 14).is_some());
        let fields =
            check("/hearth.router.v1.Router/LookupPrefix", &lookup(1 << 20, CHAIN_BLOCKS_MAX), 1 << 14);
        assert_eq!(fields, Some(3 + CHAIN_BLOCKS_MAX));
        let keys = vec![Bytes::from_static(&[7; 32]); CHAIN_BLOCKS_MAX];
        let pin = v1::PinBlocksRequest { keys, ..Default::default() };
        assert!(check("/hearth.v1.Retention/PinBlocks", &pin, 1 << 14).is_some());
        let entries = v1::RaftRequest { payload: vec![0; 16 << 20].into(), ..Default::default() };
        assert_eq!(check("/hearth.v1.Raft/AppendEntries", &entries, 1 << 14), Some(1));
    }

    #[test]
    fn many_empty_elements_are_refused_at_any_depth() {
        let prefills = vec![router::PrefillMeasure::default(); OUTER_FIELDS_MAX + 1];
        let report = router::ReportMeasurementsRequest { prefills, ..Default::default() };
        assert_eq!(check(REPORT, &report, 1 << 14), None);
        assert_eq!(check("/hearth.router.v1.Router/LookupPrefix", &lookup(0, FIELDS_MAX), 1 << 14), None);
    }

    #[test]
    fn calls_of_nodes_have_limits_too() {
        let mut limits = MessageLimits::of_call("/hearth.router.nodes.v1.RouterNodes/ListEvictions", true);
        assert!(limits.begin(GRPC_MESSAGE_BYTES_MAX).is_err());
        assert!(limits.read(&b"\x1a\x00".repeat(1 << 16)).is_err());
    }
}
