//! The nesting of the protobuf messages, with which a server counts the fields of a request before it decodes them.
//!
//! The build script generates two tables, in which a message type is an index:
//!
//! - `NESTED_TYPES` has a row for each message type, with the number and the type of each field that is a message.
//! - `REQUEST_TYPES` has the path and the request type of each gRPC call.

include!(concat!(env!("OUT_DIR"), "/schema.rs"));

/// The type of a protobuf message.
#[derive(Clone, Copy, Debug)]
pub struct MessageType(usize);

impl MessageType {
    /// Returns the type of the requests of a gRPC call such as `/hearth.v1.Pool/OfferBlocks`, if Hearth defines it.
    pub fn of_request(path: &str) -> Option<Self> {
        let (_, request_type) = REQUEST_TYPES.iter().find(|(call_path, _)| *call_path == path)?;
        Some(Self(*request_type))
    }

    /// Returns the type of this message's field with the protobuf field number `number`. Returns `None` if the field is
    /// unknown or is not a nested message.
    pub fn of_field(self, number: u64) -> Option<Self> {
        let fields = NESTED_TYPES[self.0];
        let (_, field_type) = fields.iter().find(|(field_number, _)| *field_number == number)?;
        Some(Self(*field_type))
    }
}
