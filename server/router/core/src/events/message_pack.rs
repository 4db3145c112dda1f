//! MessagePack reader for untrusted bytes.
//!
//! The reader builds no tree of values. It skips each value or reads it in place.

use rmp::Marker;

/// A position in a payload, and the end of the readable part.
#[derive(Clone, Copy, Debug)]
pub(super) struct MessagePackReader<'a> {
    rest: &'a [u8],
    /// The position in the payload at which `rest` ends.
    end: usize,
}

/// The reason why a value cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ParseError {
    /// The payload ends within the value that starts here.
    Truncated { at: usize },
    /// This byte does not start any value.
    Reserved { at: usize },
    /// The value at this position has the wrong type.
    Unexpected { at: usize },
}

/// The start of a value: the whole value, or the length of its content.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum ValueHeader {
    Nil,
    Bool,
    Uint(u64),
    /// A negative number.
    Negative(i64),
    Float(f64),
    /// Text of this length in bytes.
    Text(usize),
    /// Binary data of this length in bytes.
    Binary(usize),
    /// An extension of this length in bytes, including the byte for its type.
    Extension(usize),
    /// An array with this number of values.
    Array(usize),
    /// A map with this number of pairs.
    Map(usize),
}

impl<'a> MessagePackReader<'a> {
    pub(super) fn new(payload: &'a [u8]) -> Self {
        Self { rest: payload, end: payload.len() }
    }

    /// Returns the position in the payload.
    pub(super) fn position(&self) -> usize {
        self.end - self.rest.len()
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.rest.is_empty()
    }

    /// Reads the start of the next value: a whole scalar, or the length of a text, binary, array or map. A length that
    /// the remaining bytes cannot hold is refused, so the caller may safely allocate memory for it.
    #[inline]
    pub(super) fn read_header(&mut self) -> Result<ValueHeader, ParseError> {
        let at = self.position();
        let header = match self.read_marker() {
            Ok(header) => header,
            // The error names the start of the value, not the position of the missing bytes.
            Err(ParseError::Truncated { .. }) => return Err(ParseError::Truncated { at }),
            Err(error) => return Err(error),
        };

        let bytes_min = match header {
            ValueHeader::Text(len)
            | ValueHeader::Binary(len)
            | ValueHeader::Extension(len)
            | ValueHeader::Array(len) => len,
            ValueHeader::Map(len) => len.saturating_mul(2),
            _ => 0,
        };
        if bytes_min > self.rest.len() {
            return Err(ParseError::Truncated { at });
        }
        Ok(header)
    }

    /// Reads the first byte of a value, and the number or length that follows it.
    #[inline]
    fn read_marker(&mut self) -> Result<ValueHeader, ParseError> {
        let at = self.position();
        let [marker] = self.read_fixed()?;
        Ok(match Marker::from_u8(marker) {
            Marker::Null => ValueHeader::Nil,
            Marker::True | Marker::False => ValueHeader::Bool,
            Marker::FixPos(value) => ValueHeader::Uint(u64::from(value)),
            Marker::U8 => ValueHeader::Uint(u64::from(u8::from_be_bytes(self.read_fixed()?))),
            Marker::U16 => ValueHeader::Uint(u64::from(u16::from_be_bytes(self.read_fixed()?))),
            Marker::U32 => ValueHeader::Uint(u64::from(u32::from_be_bytes(self.read_fixed()?))),
            Marker::U64 => ValueHeader::Uint(u64::from_be_bytes(self.read_fixed()?)),
            Marker::FixNeg(value) => ValueHeader::signed(i64::from(value)),
            Marker::I8 => ValueHeader::signed(i64::from(i8::from_be_bytes(self.read_fixed()?))),
            Marker::I16 => ValueHeader::signed(i64::from(i16::from_be_bytes(self.read_fixed()?))),
            Marker::I32 => ValueHeader::signed(i64::from(i32::from_be_bytes(self.read_fixed()?))),
            Marker::I64 => ValueHeader::signed(i64::from_be_bytes(self.read_fixed()?)),
            Marker::F32 => ValueHeader::Float(f64::from(f32::from_be_bytes(self.read_fixed()?))),
            Marker::F64 => ValueHeader::Float(f64::from_be_bytes(self.read_fixed()?)),
            Marker::FixStr(len) => ValueHeader::Text(usize::from(len)),
            Marker::Str8 => ValueHeader::Text(self.read_len::<1>()?),
            Marker::Str16 => ValueHeader::Text(self.read_len::<2>()?),
            Marker::Str32 => ValueHeader::Text(self.read_len::<4>()?),
            Marker::Bin8 => ValueHeader::Binary(self.read_len::<1>()?),
            Marker::Bin16 => ValueHeader::Binary(self.read_len::<2>()?),
            Marker::Bin32 => ValueHeader::Binary(self.read_len::<4>()?),
            Marker::FixArray(len) => ValueHeader::Array(usize::from(len)),
            Marker::Array16 => ValueHeader::Array(self.read_len::<2>()?),
            Marker::Array32 => ValueHeader::Array(self.read_len::<4>()?),
            Marker::FixMap(len) => ValueHeader::Map(usize::from(len)),
            Marker::Map16 => ValueHeader::Map(self.read_len::<2>()?),
            Marker::Map32 => ValueHeader::Map(self.read_len::<4>()?),
            // The length includes one byte for the type of the extension.
            Marker::FixExt1 => ValueHeader::Extension(2),
            Marker::FixExt2 => ValueHeader::Extension(3),
            Marker::FixExt4 => ValueHeader::Extension(5),
            Marker::FixExt8 => ValueHeader::Extension(9),
            Marker::FixExt16 => ValueHeader::Extension(17),
            Marker::Ext8 => ValueHeader::Extension(self.read_len::<1>()?.saturating_add(1)),
            Marker::Ext16 => ValueHeader::Extension(self.read_len::<2>()?.saturating_add(1)),
            Marker::Ext32 => ValueHeader::Extension(self.read_len::<4>()?.saturating_add(1)),
            Marker::Reserved => return Err(ParseError::Reserved { at }),
        })
    }

    /// Advances past the next value with everything nested in it, and returns a reader for only that value. The
    /// function counts the values that remain to be skipped instead of recursing, so that deep nesting cannot overflow
    /// the stack.
    #[inline]
    pub(super) fn next_value(&mut self) -> Result<Self, ParseError> {
        let begin = *self;
        // No length exceeds that of the payload, and there are no more lengths than bytes, so the sum cannot
        // overflow.
        let mut pending = 1_usize;
        while pending > 0 {
            pending -= 1;
            match self.read_header()? {
                ValueHeader::Text(len) | ValueHeader::Binary(len) | ValueHeader::Extension(len) => {
                    self.read_bytes(len)?;
                }
                ValueHeader::Array(len) => pending += len,
                ValueHeader::Map(len) => pending += 2 * len,
                _ => {}
            }
        }
        let len = begin.rest.len() - self.rest.len();
        Ok(Self { rest: &begin.rest[..len], end: begin.position() + len })
    }

    /// Reads the length of an array.
    pub(super) fn read_array_len(&mut self) -> Result<usize, ParseError> {
        let at = self.position();
        match self.read_header()? {
            ValueHeader::Array(len) => Ok(len),
            _ => Err(ParseError::Unexpected { at }),
        }
    }

    /// Reads text, as bytes.
    pub(super) fn read_text(&mut self) -> Result<&'a [u8], ParseError> {
        let at = self.position();
        match self.read_header()? {
            ValueHeader::Text(len) => self.read_bytes(len),
            _ => Err(ParseError::Unexpected { at }),
        }
    }

    /// Returns the next value without advancing, if it is text in valid UTF-8.
    pub(super) fn as_str(&self) -> Option<&'a str> {
        let mut reader = *self;
        let bytes = reader.read_text().ok()?;
        str::from_utf8(bytes).ok()
    }

    /// Reads an unsigned number of at most 32 bits.
    #[inline]
    pub(super) fn read_u32(&mut self) -> Result<u32, ParseError> {
        let at = self.position();
        match self.read_header()? {
            ValueHeader::Uint(value) => u32::try_from(value).map_err(|_| ParseError::Unexpected { at }),
            _ => Err(ParseError::Unexpected { at }),
        }
    }

    /// Reads `len` bytes.
    #[inline]
    pub(super) fn read_bytes(&mut self, len: usize) -> Result<&'a [u8], ParseError> {
        let at = self.position();
        let (taken, rest) = self.rest.split_at_checked(len).ok_or(ParseError::Truncated { at })?;
        self.rest = rest;
        Ok(taken)
    }

    pub(super) fn is_nil(&self) -> bool {
        self.rest.first().is_some_and(|marker| *marker == Marker::Null.to_u8())
    }

    /// Reads `LEN` bytes.
    #[inline]
    fn read_fixed<const LEN: usize>(&mut self) -> Result<[u8; LEN], ParseError> {
        let at = self.position();
        let (bytes, rest) = self.rest.split_first_chunk().ok_or(ParseError::Truncated { at })?;
        self.rest = rest;
        Ok(*bytes)
    }

    /// Reads a length that is encoded in `LEN` bytes, in big-endian order.
    #[inline]
    fn read_len<const LEN: usize>(&mut self) -> Result<usize, ParseError> {
        let bytes: [u8; LEN] = self.read_fixed()?;
        Ok(bytes.iter().fold(0, |len, byte| len << 8 | usize::from(*byte)))
    }
}

impl ValueHeader {
    /// Converts a number in a signed format, which need not be negative.
    #[inline]
    fn signed(value: i64) -> Self {
        if value < 0 { Self::Negative(value) } else { Self::Uint(value.cast_unsigned()) }
    }
}
