//! The subset of the Thrift compact protocol that Parquet's page headers, page index and footer need.

use skald_model::varint::{put_length_prefixed, put_varint, unzigzag, zigzag};

use super::codec::ByteReader;
use super::error::{Result, corrupt};

// Type IDs of the compact protocol.
const TRUE: u8 = 1;
const FALSE: u8 = 2;
const I8: u8 = 3;
const I16: u8 = 4;
const I32: u8 = 5;
const I64: u8 = 6;
const DOUBLE: u8 = 7;
const BINARY: u8 = 8;
const LIST: u8 = 9;
const SET: u8 = 10;
const STRUCT: u8 = 12;

/// The byte that ends a struct.
const STOP: u8 = 0;
/// The low four bits of a field or list header are a type ID.
const TYPE_MASK: u8 = 0x0f;
/// The high four bits of a list header hold a short length. This value means that a varint follows.
const LONG_LIST: u8 = 15;

/// Writes the fields of one struct. Nested structs are written by closures.
pub(crate) struct Writer<'a> {
    out: &'a mut Vec<u8>,
    last_id: i16,
}

impl<'a> Writer<'a> {
    /// Writes a struct to `out`.
    pub(crate) fn write(out: &'a mut Vec<u8>, fields: impl FnOnce(&mut Writer<'_>)) {
        fields(&mut Writer { out, last_id: 0 });
        out.push(STOP);
    }

    fn header(&mut self, id: i16, kind: u8) {
        // Field ID deltas are below 16 in all Parquet structs, so the short form suffices.
        self.out.push(((id - self.last_id) as u8) << 4 | kind);
        self.last_id = id;
    }

    pub(crate) fn bool(&mut self, id: i16, value: bool) {
        self.header(id, if value { TRUE } else { FALSE });
    }

    pub(crate) fn i16(&mut self, id: i16, value: i16) {
        self.header(id, I16);
        put_varint(self.out, zigzag(i64::from(value)));
    }

    pub(crate) fn i32(&mut self, id: i16, value: i32) {
        self.header(id, I32);
        put_varint(self.out, zigzag(i64::from(value)));
    }

    pub(crate) fn i64(&mut self, id: i16, value: i64) {
        self.header(id, I64);
        put_varint(self.out, zigzag(value));
    }

    pub(crate) fn binary(&mut self, id: i16, value: &[u8]) {
        self.header(id, BINARY);
        put_length_prefixed(self.out, value);
    }

    pub(crate) fn structure(&mut self, id: i16, fields: impl FnOnce(&mut Writer<'_>)) {
        self.header(id, STRUCT);
        Writer::write(self.out, fields);
    }

    /// Writes a list of `len` times `false`.
    pub(crate) fn false_list(&mut self, id: i16, len: usize) {
        self.list_header(id, TRUE, len);
        self.out.extend(std::iter::repeat_n(FALSE, len));
    }

    pub(crate) fn i32_list(&mut self, id: i16, values: impl ExactSizeIterator<Item = i32>) {
        self.list_header(id, I32, values.len());
        for value in values {
            put_varint(self.out, zigzag(i64::from(value)));
        }
    }

    pub(crate) fn binary_list<'v>(&mut self, id: i16, values: impl ExactSizeIterator<Item = &'v [u8]>) {
        self.list_header(id, BINARY, values.len());
        for value in values {
            put_length_prefixed(self.out, value);
        }
    }

    /// Writes a list of structs, calling `fields` for each of `items`.
    pub(crate) fn struct_list<T>(
        &mut self,
        id: i16,
        items: impl ExactSizeIterator<Item = T>,
        mut fields: impl FnMut(&mut Writer<'_>, T),
    ) {
        self.list_header(id, STRUCT, items.len());
        for item in items {
            Writer::write(self.out, |writer| fields(writer, item));
        }
    }

    fn list_header(&mut self, id: i16, element_kind: u8, len: usize) {
        self.header(id, LIST);
        if len < usize::from(LONG_LIST) {
            self.out.push((len as u8) << 4 | element_kind);
        } else {
            self.out.push(LONG_LIST << 4 | element_kind);
            put_varint(self.out, len as u64);
        }
    }
}

/// Reads structs field by field.
pub(super) struct Reader<'a>(pub(super) ByteReader<'a>);

/// A decoded field header.
#[derive(Clone, Copy)]
pub(crate) struct Field {
    pub(crate) id: i16,
    kind: u8,
}

/// Maximum nesting depth for [`Reader::skip`]. Parquet's page headers need three levels.
const MAX_SKIP_DEPTH: u32 = 16;

impl Reader<'_> {
    /// Reads the header of the field after `last_id`. Returns `None` at the end of the struct.
    pub(crate) fn field(&mut self, last_id: i16) -> Result<Option<Field>> {
        let [header] = self.0.array()?;
        if header == STOP {
            return Ok(None);
        }

        // The high four bits are the distance from the previous field ID, or 0 if the full ID follows.
        let id = match header >> 4 {
            0 => unzigzag(self.0.varint()?) as i16,
            delta => last_id.wrapping_add(i16::from(delta)),
        };
        Ok(Some(Field { id, kind: header & TYPE_MASK }))
    }

    /// Reads an `i32` field that must be non-negative.
    pub(crate) fn size(&mut self, field: Field) -> Result<usize> {
        let size = self.integer(field)?;
        let size = u32::try_from(size).map_err(|_| corrupt("page header", format!("invalid size {size}")))?;
        Ok(size as usize)
    }

    /// Reads an `i32` field.
    pub(crate) fn i32(&mut self, field: Field) -> Result<i32> {
        Ok(self.integer(field)? as i32)
    }

    fn integer(&mut self, field: Field) -> Result<i64> {
        if field.kind != I32 {
            return Err(corrupt("page header", format!("field {} is not an i32", field.id)));
        }
        Ok(unzigzag(self.0.varint()?))
    }

    /// Skips a field's value.
    pub(crate) fn skip(&mut self, field: Field) -> Result<()> {
        self.skip_kind(field.kind, MAX_SKIP_DEPTH)
    }

    fn skip_kind(&mut self, kind: u8, depth: u32) -> Result<()> {
        let depth = depth.checked_sub(1).ok_or_else(|| corrupt("page header", "nested too deeply"))?;
        match kind {
            // A boolean field has its value in its type ID. Only a boolean list element takes a byte.
            TRUE | FALSE => Ok(()),
            I8 => self.0.take(1).map(drop),
            I16 | I32 | I64 => self.0.varint().map(|_| ()),
            DOUBLE => self.0.take(8).map(drop),
            BINARY => {
                let len = self.0.varint()?;
                self.0.take(len as usize).map(drop)
            }
            LIST | SET => self.skip_list(depth),
            STRUCT => self.skip_struct(depth),
            other => Err(corrupt("page header", format!("unknown field type {other}"))),
        }
    }

    fn skip_list(&mut self, depth: u32) -> Result<()> {
        let [header] = self.0.array()?;
        let len = match header >> 4 {
            LONG_LIST => self.0.varint()?,
            len => u64::from(len),
        };

        for _ in 0..len {
            match header & TYPE_MASK {
                TRUE | FALSE => self.0.take(1).map(drop)?,
                kind => self.skip_kind(kind, depth)?,
            }
        }
        Ok(())
    }

    fn skip_struct(&mut self, depth: u32) -> Result<()> {
        let mut last_id = 0;
        while let Some(field) = self.field(last_id)? {
            last_id = field.id;
            self.skip_kind(field.kind, depth)?;
        }
        Ok(())
    }
}
