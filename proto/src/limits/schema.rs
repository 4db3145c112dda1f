//! Protobuf message nesting, which a server uses to count a request's fields before it decodes them.
//!
//! The build script generates two tables, in which a message type is an index:
//!
//! - `NESTED_TYPES` has a row for each message type, with each nested message field's number and type.
//! - `REQUEST_TYPES` has each gRPC call's path and request type.

include!(concat!(env!("OUT_DIR"), "/schema.rs"));

/// A protobuf message type.
#[derive(Clone, Copy, Debug)]
pub struct MessageType(usize);

impl MessageType {
    /// Returns the request type for a gRPC call such as `/hearth.v1.Pool/OfferBlocks`, if Hearth defines it.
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
