//! The protobuf messages of the gRPC calls, and their encoding from JSON.
//!
//! The generated types cannot hold invalid values, and cannot list their fields. The attacks therefore describe a message
//! as a JSON object, with bytes in hexadecimal digits.

use hearth_proto::hex;
use prost::encoding::{WireType, encode_key, encode_varint};
use serde_json::Value;

// `FIELDS` has the fields of all messages, and `REQUEST_TYPES` the path and the request type of each call.
include!(concat!(env!("OUT_DIR"), "/schema.rs"));

/// A field of a protobuf message.
pub(super) struct SchemaField {
    pub(super) message: &'static str,
    pub(super) name: &'static str,
    number: u32,
    pub(super) is_list: bool,
    pub(super) kind: FieldKind,
}

/// The type of a field.
#[derive(Clone, Copy)]
pub(super) enum FieldKind {
    /// An integer or an enum.
    Varint,
    Fixed32,
    Fixed64,
    Double,
    Bool,
    Text,
    Bytes,
    /// A message of the type with this name.
    Message(&'static str),
}

/// Returns the type of the requests of a call; `None` if the path is no gRPC call.
pub(super) fn request_type(path: &str) -> Option<&'static str> {
    let (_, message) = REQUEST_TYPES.iter().find(|(call, _)| *call == path)?;
    Some(message)
}

/// Returns the fields of a message type.
pub(super) fn fields_of(message: &str) -> impl Iterator<Item = &'static SchemaField> {
    FIELDS.iter().filter(move |field| field.message == message)
}

/// Encodes a JSON object as a message of the type `message`. Omits the fields that are null.
pub(super) fn encode(message: &str, object: &Value) -> Vec<u8> {
    let mut bytes = Vec::new();
    for field in fields_of(message) {
        match &object[field.name] {
            Value::Null => {}
            Value::Array(values) => {
                for value in values {
                    encode_field(field, value, &mut bytes);
                }
            }
            value => encode_field(field, value, &mut bytes),
        }
    }
    bytes
}

/// Appends one value of a field to `bytes`.
fn encode_field(field: &SchemaField, value: &Value, bytes: &mut Vec<u8>) {
    let text = value.as_str().unwrap_or_default();
    let content = match field.kind {
        FieldKind::Varint | FieldKind::Bool => {
            encode_key(field.number, WireType::Varint, bytes);
            encode_varint(value.as_u64().unwrap_or(u64::from(*value == true)), bytes);
            return;
        }
        FieldKind::Fixed32 => {
            encode_key(field.number, WireType::ThirtyTwoBit, bytes);
            bytes.extend((value.as_u64().unwrap_or_default() as u32).to_le_bytes());
            return;
        }
        FieldKind::Fixed64 | FieldKind::Double => {
            // An integer stands for the bits of a double, because JSON has neither NaN nor infinity.
            let bits = value.as_u64().unwrap_or(value.as_f64().unwrap_or_default().to_bits());
            encode_key(field.number, WireType::SixtyFourBit, bytes);
            bytes.extend(bits.to_le_bytes());
            return;
        }
        FieldKind::Text => text.as_bytes().to_vec(),
        FieldKind::Bytes => hex::decode(text).unwrap_or_default(),
        FieldKind::Message(nested) => encode(nested, value),
    };
    encode_key(field.number, WireType::LengthDelimited, bytes);
    encode_varint(content.len() as u64, bytes);
    bytes.extend(content);
}
