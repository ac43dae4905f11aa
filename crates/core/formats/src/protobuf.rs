//! Reads the protobuf wire format without copying. Error messages match Go's decoder.

use std::ops::Range;

use skald_model::varint::{MAX_VARINT_BYTES, get_varint};

use crate::budget::BudgetExceeded;

/// An error from decoding the protobuf wire format.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProtobufError {
    #[error("unexpected EOF")]
    UnexpectedEof,
    #[error("proto: integer overflow")]
    Overflow,
    #[error("proto: illegal wireType {0}")]
    IllegalWireType(u8),
    #[error("proto: wrong wireType = {0} for field {1}")]
    WrongWireType(u8, &'static str),
    #[error("proto: {0}: illegal tag {1} (wire type {2})")]
    IllegalTag(&'static str, u32, u8),
    #[error("proto: {0}: wiretype end group for non-group")]
    EndGroup(&'static str),
    #[error("proto: groups are nested too deeply")]
    TooDeep,
    #[error("value is nested more than {0} levels deep")]
    ValueTooDeep(u32),
    #[error("timestamp: &types.Timestamp{{Seconds: {0},\nNanos: {1},\n}}: {2}")]
    InvalidTimestamp(i64, i32, &'static str),
    #[error("too many entries or streams for the size of the push")]
    ExcessiveOverhead,
    #[error("couldn't parse labels: 1:{0}: parse error: invalid UTF-8 rune")]
    InvalidLabels(usize),
    #[error("decoder exceeded its memory budget")]
    BudgetExceeded,
}

impl From<BudgetExceeded> for ProtobufError {
    fn from(_: BudgetExceeded) -> Self {
        ProtobufError::BudgetExceeded
    }
}

// Protobuf wire types.
pub(crate) const VARINT: u8 = 0;
pub(crate) const FIXED64: u8 = 1;
pub(crate) const LENGTH_DELIMITED: u8 = 2;
const START_GROUP: u8 = 3;
const END_GROUP: u8 = 4;
const FIXED32: u8 = 5;

/// Maximum nesting depth of groups in unknown fields.
const MAX_DEPTH: u32 = 96;

/// What precedes the value of a field.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FieldKey {
    pub(crate) field_number: u32,
    pub(crate) wire_type: u8,
}

/// The value of a protobuf field, by wire type.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WireValue<'a> {
    Varint(u64),
    Fixed64(u64),
    Fixed32(u32),
    /// A string, bytes or a nested message.
    Bytes(&'a [u8]),
}

/// Calls `visit` with the number and value of each field of `message`, other than groups.
#[inline]
pub(crate) fn for_each_field<'a>(
    message: &'a [u8],
    message_name: &'static str,
    mut visit: impl FnMut(u32, WireValue<'a>) -> Result<(), ProtobufError>,
) -> Result<(), ProtobufError> {
    let mut fields = FieldReader::new(message, 0..message.len(), message_name);
    while let Some(FieldKey { field_number, wire_type }) = fields.next_field()? {
        let value = match wire_type {
            LENGTH_DELIMITED => WireValue::Bytes(&message[fields.read_length_delimited(wire_type, "")?]),
            VARINT => WireValue::Varint(fields.read_varint()?),
            FIXED64 => WireValue::Fixed64(u64::from_le_bytes(fields.read_fixed()?)),
            FIXED32 => WireValue::Fixed32(u32::from_le_bytes(fields.read_fixed()?)),
            _ => {
                fields.skip(field_number, wire_type)?;
                continue;
            }
        };
        visit(field_number, value)?;
    }
    Ok(())
}

/// Reads the fields of one protobuf message. Offsets are relative to the start of `body`.
pub(crate) struct FieldReader<'a> {
    body: &'a [u8],
    offset: usize,
    end: usize,
    message_name: &'static str,
}

impl<'a> FieldReader<'a> {
    pub(crate) fn new(body: &'a [u8], range: Range<usize>, message_name: &'static str) -> Self {
        Self { body, offset: range.start, end: range.end, message_name }
    }

    /// Returns the key of the next field.
    #[inline]
    pub(crate) fn next_field(&mut self) -> Result<Option<FieldKey>, ProtobufError> {
        if self.offset == self.end {
            return Ok(None);
        }
        self.read_key().map(Some)
    }

    #[inline]
    fn read_key(&mut self) -> Result<FieldKey, ProtobufError> {
        let key = u32::try_from(self.read_varint()?).map_err(|_| ProtobufError::Overflow)?;
        let field_number = key >> 3;
        let wire_type = (key & 7) as u8;

        if wire_type > FIXED32 {
            return Err(ProtobufError::IllegalWireType(wire_type));
        }
        if field_number == 0 {
            return Err(ProtobufError::IllegalTag(self.message_name, field_number, wire_type));
        }
        Ok(FieldKey { field_number, wire_type })
    }

    #[inline]
    fn read_varint(&mut self) -> Result<u64, ProtobufError> {
        let rest = &self.body[self.offset..self.end];
        // Fast paths for one and two bytes, which cover field keys and most lengths.
        match rest {
            [b, ..] if *b < 0x80 => {
                self.offset += 1;
                Ok(u64::from(*b))
            }
            [a, b, ..] if *b < 0x80 => {
                self.offset += 2;
                Ok(u64::from(*a & 0x7f) | u64::from(*b) << 7)
            }
            _ => self.read_varint_slow(),
        }
    }

    fn read_varint_slow(&mut self) -> Result<u64, ProtobufError> {
        let bytes = &self.body[self.offset..self.end];
        let error = if bytes.len() < MAX_VARINT_BYTES {
            ProtobufError::UnexpectedEof
        } else {
            ProtobufError::Overflow
        };
        let (value, rest) = get_varint(bytes).ok_or(error)?;
        self.offset = self.end - rest.len();
        Ok(value)
    }

    /// Returns the range of a length-delimited field.
    #[inline]
    pub(crate) fn read_length_delimited(
        &mut self,
        wire_type: u8,
        field: &'static str,
    ) -> Result<Range<usize>, ProtobufError> {
        if wire_type != LENGTH_DELIMITED {
            return Err(ProtobufError::WrongWireType(wire_type, field));
        }

        let len = self.read_varint()?;
        let start = self.offset;
        self.advance(len)?;
        Ok(start..self.offset)
    }

    pub(crate) fn read_integer(&mut self, wire_type: u8, field: &'static str) -> Result<u64, ProtobufError> {
        if wire_type != VARINT {
            return Err(ProtobufError::WrongWireType(wire_type, field));
        }
        self.read_varint()
    }

    fn read_fixed<const N: usize>(&mut self) -> Result<[u8; N], ProtobufError> {
        let bytes = self.body[self.offset..self.end].first_chunk().ok_or(ProtobufError::UnexpectedEof)?;
        self.offset += N;
        Ok(*bytes)
    }

    #[inline]
    fn advance(&mut self, len: u64) -> Result<(), ProtobufError> {
        if len > (self.end - self.offset) as u64 {
            return Err(ProtobufError::UnexpectedEof);
        }
        self.offset += len as usize;
        Ok(())
    }

    pub(crate) fn skip(&mut self, field_number: u32, wire_type: u8) -> Result<(), ProtobufError> {
        self.skip_nested(field_number, wire_type, 0)
    }

    fn skip_nested(&mut self, field_number: u32, wire_type: u8, depth: u32) -> Result<(), ProtobufError> {
        if depth > MAX_DEPTH {
            return Err(ProtobufError::TooDeep);
        }

        match wire_type {
            VARINT => self.read_varint().map(drop),
            FIXED64 => self.advance(8),
            FIXED32 => self.advance(4),
            LENGTH_DELIMITED => {
                let len = self.read_varint()?;
                self.advance(len)
            }
            START_GROUP => self.skip_group(field_number, depth),
            _ => Err(ProtobufError::EndGroup(self.message_name)),
        }
    }

    /// Skips fields through the end of the group `field_number`.
    fn skip_group(&mut self, field_number: u32, depth: u32) -> Result<(), ProtobufError> {
        loop {
            let key = self.read_key()?;
            match key.wire_type {
                END_GROUP if key.field_number == field_number => return Ok(()),
                END_GROUP => return Err(ProtobufError::EndGroup(self.message_name)),
                _ => self.skip_nested(key.field_number, key.wire_type, depth + 1)?,
            }
        }
    }
}
