//! The nesting of the protobuf messages, with which a server counts the fields of a request before it decodes them.

include!(concat!(env!("OUT_DIR"), "/schema.rs"));

/// The type of a protobuf message.
#[derive(Clone, Copy, Debug)]
pub struct MessageType(usize);

impl MessageType {
    /// Returns the type of the requests of a gRPC call such as `/hearth.v1.Pool/OfferBlocks`, if Hearth defines it.
    pub fn of_request(path: &str) -> Option<Self> {
        REQUEST_TYPES.iter().find(|call| call.0 == path).map(|call| Self(call.1))
    }

    /// Returns the type of the field with this number, if it is a message.
    pub fn of_field(self, number: u64) -> Option<Self> {
        NESTED_TYPES[self.0].iter().find(|field| field.0 == number).map(|field| Self(field.1))
    }
}
