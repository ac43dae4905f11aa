//! A serde [`Deserializer`] for [`Node`] trees.

use serde::de::value::SeqDeserializer;
use serde::de::{self, DeserializeSeed, Deserializer, IntoDeserializer, MapAccess, Visitor};
use serde::forward_to_deserialize_any;

use super::error::Error;
use super::node::{Node, NodeKind};
use super::scalar::{Scalar, Schema};

/// Below this magnitude, about 2^53, a float without a fraction converts to an integer exactly.
const MAX_EXACT_FLOAT: f64 = 9e15;

impl Node {
    fn type_error(&self, expected: &str) -> Error {
        let found = match &self.kind {
            NodeKind::Scalar { text, .. } => format!("{text:?}"),
            NodeKind::Sequence(_) => "a sequence".to_owned(),
            NodeKind::Mapping(_) => "a map".to_owned(),
        };
        Error::invalid(self.line, format!("invalid value: expected {expected}, got {found}"))
    }

    /// Like [`Node::type_error`], but does not quote a scalar's text. A scalar in place of a collection was
    /// probably meant for a nested setting, which may be a secret.
    fn collection_error(&self, expected: &str) -> Error {
        match self.kind {
            NodeKind::Scalar { .. } => {
                Error::invalid(self.line, format!("invalid value: expected {expected}, got a scalar"))
            }
            _ => self.type_error(expected),
        }
    }

    /// Returns the value as an integer of type `T`. Also accepts a float such as `1e3`.
    fn to_integer<T: TryFrom<i128>>(&self) -> Result<T, Error> {
        let integer = match self.resolve_scalar() {
            Some(Scalar::Int(integer)) => Some(integer.into()),
            Some(Scalar::Float(float)) if float.fract() == 0.0 && float.abs() < MAX_EXACT_FLOAT => {
                Some(float as i128)
            }
            // An integer that exceeds `i64` resolves to a float.
            Some(Scalar::Float(_)) => self.as_str().and_then(|text| text.parse().ok()),
            _ => None,
        };
        let integer = integer.ok_or_else(|| self.type_error("an int"))?;
        T::try_from(integer)
            .map_err(|_| self.type_error(&format!("an int in the range of {}", std::any::type_name::<T>())))
    }

    /// Returns the typed value of an unquoted scalar, or `None` for any other node.
    fn resolve_scalar(&self) -> Option<Scalar> {
        match &self.kind {
            NodeKind::Scalar { text, schema: Some(Schema::Text) } => {
                Some(Scalar::resolve(text.trim())).filter(|scalar| *scalar != Scalar::Null)
            }
            NodeKind::Scalar { text, schema: Some(_) } => Some(Scalar::resolve(text)),
            _ => None,
        }
    }
}

impl<'de> Deserializer<'de> for &'de Node {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match &self.kind {
            NodeKind::Scalar { text, schema } => match schema.map(|schema| schema.resolve(text)) {
                Some(Scalar::Null) => visitor.visit_unit(),
                Some(Scalar::Bool(b)) => visitor.visit_bool(b),
                Some(Scalar::Int(i)) => visitor.visit_i64(i),
                Some(Scalar::Float(f)) => visitor.visit_f64(f),
                Some(Scalar::String) | None => visitor.visit_borrowed_str(text),
            },
            NodeKind::Sequence(_) => self.deserialize_seq(visitor),
            NodeKind::Mapping(_) => self.deserialize_map(visitor),
        }
        .map_err(|e: Error| e.or_line(self.line))
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.is_null() {
            return visitor.visit_borrowed_str("");
        }
        let text = self.as_str().ok_or_else(|| self.type_error("a string"))?;
        visitor.visit_borrowed_str(text).map_err(|e: Error| e.or_line(self.line))
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.resolve_scalar() {
            Some(Scalar::Bool(b)) => visitor.visit_bool(b),
            Some(Scalar::Null) => visitor.visit_bool(false),
            _ => Err(self.type_error("a bool")),
        }
    }

    fn deserialize_i32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_i32(self.to_integer()?)
    }

    fn deserialize_i64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_i64(self.to_integer()?)
    }

    fn deserialize_u8<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u8(self.to_integer()?)
    }

    fn deserialize_u16<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u16(self.to_integer()?)
    }

    fn deserialize_u32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u32(self.to_integer()?)
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u64(self.to_integer()?)
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.resolve_scalar() {
            Some(Scalar::Int(i)) => visitor.visit_f64(i as f64),
            Some(Scalar::Float(f)) => visitor.visit_f64(f),
            _ => Err(self.type_error("a float")),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let items = match &self.kind {
            NodeKind::Sequence(items) => items.as_slice(),
            _ if self.is_null() => &[],
            _ => return Err(self.collection_error("a sequence")),
        };
        visitor.visit_seq(SeqDeserializer::new(items.iter())).map_err(|e: Error| e.or_line(self.line))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let pairs = match &self.kind {
            NodeKind::Mapping(pairs) => pairs.as_slice(),
            _ if self.is_null() => &[],
            _ => return Err(self.collection_error("a map")),
        };
        visitor.visit_map(MappingAccess { rest: pairs, pair: None }).map_err(|e: Error| e.or_line(self.line))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_map(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let text = self.as_str().ok_or_else(|| self.type_error("a string"))?;
        visitor.visit_enum(text.into_deserializer()).map_err(|e: Error| e.or_line(self.line))
    }

    forward_to_deserialize_any! {
        i8 i16 i128 u128 f32 char bytes byte_buf unit unit_struct tuple tuple_struct ignored_any
    }
}

impl<'de> IntoDeserializer<'de, Error> for &'de Node {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// Iterates over the pairs of a mapping. An error in a key reports the line of that key.
struct MappingAccess<'de> {
    rest: &'de [(Node, Node)],
    /// The pair whose key was read last.
    pair: Option<(&'de Node, &'de Node)>,
}

impl<'de> MapAccess<'de> for MappingAccess<'de> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Error> {
        let Some(((key, value), rest)) = self.rest.split_first() else { return Ok(None) };
        self.rest = rest;
        self.pair = Some((key, value));

        seed.deserialize(key).map(Some).map_err(|error| {
            // In `{password: a,b}` and `{password:a}`, YAML reads part of the secret as a key without a value.
            // The original error would quote that key, so it is replaced.
            if value.is_null() {
                return Error::invalid(
                    key.line,
                    "field not found: unknown key without a value; quote values that contain commas",
                );
            }
            error.or_line(key.line)
        })
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        let (key, value) =
            self.pair.take().ok_or_else(|| de::Error::custom("next_value called before next_key"))?;
        seed.deserialize(value).map_err(|e| e.or_line(value.line).below(key.as_str().unwrap_or_default()))
    }
}
