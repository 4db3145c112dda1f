//! Frame bodies of all kinds, with their encoder and decoder.

use super::VERSION_MIN;
use super::blocks::{CopyBlock, Get, GetBlock, PutBlock, PutDone, PutStored};
use super::control::{
    Goodbye, Hello, HelloAck, KeysRequest, ReceivedBytes, RemoveReply, RequestTrace, Retain, TierBits,
};
use super::error::FrameError;
use super::fields::FieldReader;
use super::header::Header;
use super::kind::FrameKind;
use super::rdma::{FetchBlock, FetchCopy, GetInto, PlacedBlock};
use super::shared_memory::{LeasedBlock, OfferBlock, ReturnLeases};
use crate::limits::FRAME_HEADER_BYTES;

/// A frame body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// The body of a [`FrameKind::Hello`].
    Hello(Hello),
    /// The body of a [`FrameKind::HelloAck`].
    HelloAck(HelloAck),
    /// The body of a [`FrameKind::Get`].
    Get(Get),
    /// The body of a [`FrameKind::GetBlock`].
    GetBlock(GetBlock),
    /// The body of a [`FrameKind::PutBlock`].
    PutBlock(PutBlock),
    /// The body of a [`FrameKind::PutDone`].
    PutDone(PutDone),
    /// The body of a [`FrameKind::Contains`].
    Contains(KeysRequest),
    /// The body of a [`FrameKind::ContainsReply`].
    ContainsReply(Vec<TierBits>),
    /// The body of a [`FrameKind::Remove`].
    Remove(KeysRequest),
    /// The body of a [`FrameKind::RemoveReply`].
    RemoveReply(RemoveReply),
    /// The body of a [`FrameKind::Cancel`].
    Cancel,
    /// The body of a [`FrameKind::Goodbye`].
    Goodbye(Goodbye),
    /// The body of a [`FrameKind::CopyBlock`].
    CopyBlock(CopyBlock),
    /// The body of a [`FrameKind::LeasedBlock`].
    LeasedBlock(LeasedBlock),
    /// The body of a [`FrameKind::ReturnLeases`].
    ReturnLeases(ReturnLeases),
    /// The body of a [`FrameKind::OfferBlock`].
    OfferBlock(OfferBlock),
    /// The body of a [`FrameKind::GetInto`].
    GetInto(GetInto),
    /// The body of a [`FrameKind::PlacedBlock`].
    PlacedBlock(PlacedBlock),
    /// The body of a [`FrameKind::FetchBlock`].
    FetchBlock(FetchBlock),
    /// The body of a [`FrameKind::FetchCopy`].
    FetchCopy(FetchCopy),
    /// The body of a [`FrameKind::Received`].
    Received(ReceivedBytes),
    /// The body of a [`FrameKind::Demote`].
    Demote(KeysRequest),
    /// The body of a [`FrameKind::Trace`].
    Trace(RequestTrace),
    /// The body of a [`FrameKind::PutStored`].
    PutStored(PutStored),
    /// The body of a [`FrameKind::Retain`].
    Retain(Retain),
}

impl Body {
    /// Returns the kind for the header.
    pub const fn kind(&self) -> FrameKind {
        match self {
            Self::Hello(_) => FrameKind::Hello,
            Self::HelloAck(_) => FrameKind::HelloAck,
            Self::Get(_) => FrameKind::Get,
            Self::GetBlock(_) => FrameKind::GetBlock,
            Self::PutBlock(_) => FrameKind::PutBlock,
            Self::PutDone(_) => FrameKind::PutDone,
            Self::Contains(_) => FrameKind::Contains,
            Self::ContainsReply(_) => FrameKind::ContainsReply,
            Self::Remove(_) => FrameKind::Remove,
            Self::RemoveReply(_) => FrameKind::RemoveReply,
            Self::Cancel => FrameKind::Cancel,
            Self::Goodbye(_) => FrameKind::Goodbye,
            Self::CopyBlock(_) => FrameKind::CopyBlock,
            Self::LeasedBlock(_) => FrameKind::LeasedBlock,
            Self::ReturnLeases(_) => FrameKind::ReturnLeases,
            Self::OfferBlock(_) => FrameKind::OfferBlock,
            Self::GetInto(_) => FrameKind::GetInto,
            Self::PlacedBlock(_) => FrameKind::PlacedBlock,
            Self::FetchBlock(_) => FrameKind::FetchBlock,
            Self::FetchCopy(_) => FrameKind::FetchCopy,
            Self::Received(_) => FrameKind::Received,
            Self::Demote(_) => FrameKind::Demote,
            Self::Trace(_) => FrameKind::Trace,
            Self::PutStored(_) => FrameKind::PutStored,
            Self::Retain(_) => FrameKind::Retain,
        }
    }

    /// Appends header and body to `out`. The caller sends `payload_len` bytes of payload after them.
    ///
    /// # Panics
    /// If a batch or payload exceeds its limit. The caller checks its input against the limits first.
    pub fn encode(&self, request_id: u64, payload_len: u32, out: &mut Vec<u8>) {
        // The header contains the length and the checksum of the body, so it is filled in last.
        let header_start = out.len();
        let body_start = header_start + FRAME_HEADER_BYTES;
        out.resize(body_start, 0);
        self.write(out);

        let kind = self.kind();
        let body = &out[body_start..];
        let (body_min, body_max) = kind.body_bytes();
        assert!((body_min..=body_max).contains(&body.len()), "{kind:?} body of {} bytes", body.len());
        assert!(payload_len as usize <= kind.payload_bytes_max(), "{kind:?} payload of {payload_len} bytes");

        let header = Header {
            // A frame states the oldest version that defines its content, and the first version defines all frames.
            version: VERSION_MIN,
            kind,
            request_id,
            body_len: body.len() as u32,
            payload_len,
            body_crc: crc32fast::hash(body),
        };
        out[header_start..body_start].copy_from_slice(&header.encode());
    }

    /// Appends the body to `out`.
    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Hello(body) => body.write(out),
            Self::HelloAck(body) => body.write(out),
            Self::Get(body) => body.write(out),
            Self::GetBlock(body) => body.write(out),
            Self::PutBlock(body) => body.write(out),
            Self::PutDone(body) => body.write(out),
            Self::Contains(body) | Self::Remove(body) | Self::Demote(body) => body.write(out),
            Self::ContainsReply(tiers) => out.extend(tiers.iter().map(|bits| bits.0)),
            Self::RemoveReply(body) => body.write(out),
            Self::Cancel => {}
            Self::Goodbye(body) => body.write(out),
            Self::CopyBlock(body) => body.write(out),
            Self::LeasedBlock(body) => body.write(out),
            Self::ReturnLeases(body) => body.write(out),
            Self::OfferBlock(body) => body.write(out),
            Self::GetInto(body) => body.write(out),
            Self::PlacedBlock(body) => body.write(out),
            Self::FetchBlock(body) => body.write(out),
            Self::FetchCopy(body) => body.write(out),
            Self::Received(body) => body.write(out),
            Self::Trace(body) => body.write(out),
            Self::PutStored(body) => body.write(out),
            Self::Retain(body) => body.write(out),
        }
    }

    /// Decodes the body that `header` announced.
    ///
    /// # Errors
    /// [`FrameError`]; the caller sends a [`Goodbye`] and closes the connection.
    pub fn decode(header: &Header, bytes: &[u8]) -> Result<Self, FrameError> {
        let kind = header.kind;
        if bytes.len() != header.body_len as usize {
            return Err(FrameError::BodyLength { kind, len: header.body_len });
        }
        if crc32fast::hash(bytes) != header.body_crc {
            return Err(FrameError::BodyCrc);
        }

        let mut fields = FieldReader::new(kind, bytes);
        let body = match kind {
            FrameKind::Hello => Self::Hello(Hello::read(&mut fields)?),
            FrameKind::HelloAck => Self::HelloAck(HelloAck::read(&mut fields)?),
            FrameKind::Get => Self::Get(Get::read(&mut fields)?),
            FrameKind::GetBlock => Self::GetBlock(GetBlock::read(&mut fields, header.payload_len)?),
            FrameKind::PutBlock => Self::PutBlock(PutBlock::read(&mut fields, header.payload_len)?),
            FrameKind::PutDone => Self::PutDone(PutDone::read(&mut fields)?),
            FrameKind::Contains => Self::Contains(KeysRequest::read(&mut fields)?),
            FrameKind::ContainsReply => {
                Self::ContainsReply(fields.rest().iter().map(|byte| TierBits(*byte)).collect())
            }
            FrameKind::Remove => Self::Remove(KeysRequest::read(&mut fields)?),
            FrameKind::RemoveReply => Self::RemoveReply(RemoveReply::read(&mut fields)?),
            FrameKind::Cancel => Self::Cancel,
            FrameKind::Goodbye => Self::Goodbye(Goodbye::read(&mut fields)?),
            FrameKind::CopyBlock => Self::CopyBlock(CopyBlock::read(&mut fields, header.payload_len)?),
            FrameKind::LeasedBlock => Self::LeasedBlock(LeasedBlock::read(&mut fields)?),
            FrameKind::ReturnLeases => Self::ReturnLeases(ReturnLeases::read(&mut fields)?),
            FrameKind::OfferBlock => Self::OfferBlock(OfferBlock::read(&mut fields)?),
            FrameKind::GetInto => Self::GetInto(GetInto::read(&mut fields)?),
            FrameKind::PlacedBlock => Self::PlacedBlock(PlacedBlock::read(&mut fields)?),
            FrameKind::FetchCopy => Self::FetchCopy(FetchCopy::read(&mut fields)?),
            FrameKind::FetchBlock => Self::FetchBlock(FetchBlock::read(&mut fields)?),
            FrameKind::Received => Self::Received(ReceivedBytes::read(&mut fields)?),
            FrameKind::Demote => Self::Demote(KeysRequest::read(&mut fields)?),
            FrameKind::Trace => Self::Trace(RequestTrace::read(&mut fields)?),
            FrameKind::PutStored => Self::PutStored(PutStored::read(&mut fields)?),
            FrameKind::Retain => Self::Retain(Retain::read(&mut fields)?),
        };
        fields.end()?;
        Ok(body)
    }
}
