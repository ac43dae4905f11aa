//! Dynamically typed template values.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;

use skald_literals::units::format_float_short;

use crate::budget::{BoundedBuffer, BudgetExceeded};
use crate::error::TemplateError;
use crate::layout;

/// A template value. Cloning is cheap, except for [`Text::Owned`].
#[derive(Clone, Debug)]
pub enum Value<'a> {
    /// Go's `nil`, which prints as `<no value>`.
    Nil,
    /// A boolean.
    Bool(bool),
    /// An integer.
    Int(i64),
    /// A floating-point number.
    Float(f64),
    /// A string.
    Text(Text<'a>),
    /// A timestamp.
    Time(Time),
    /// A month or a day of the week.
    Named(Named),
    /// A list of values.
    List(Rc<List<'a>>),
    /// A map with string keys.
    Map(Rc<Map<'a>>),
    /// Caller-provided data whose fields are looked up lazily.
    Record(&'a dyn Record),
}

/// Caller-provided data with named fields, such as an entry's labels, a pipeline's extracted map or an alert.
pub trait Record: fmt::Debug {
    /// Returns a field, or `None` to fail the execution. Map-like records return a value for every name.
    fn field(&self, name: &str) -> Option<Value<'_>>;
    /// Returns all fields. Only needed if a template uses the entire record as a value.
    fn fields(&self) -> BTreeMap<String, Value<'_>>;
    /// Returns `true` if the record has no fields.
    fn is_empty(&self) -> bool {
        self.fields().is_empty()
    }
    /// Returns the record's Go type name, for error messages.
    fn type_name(&self) -> &'static str;
}

/// A Go string: arbitrary bytes, not necessarily UTF-8.
#[derive(Clone, Debug)]
pub enum Text<'a> {
    /// Borrowed from the caller's data or from the template.
    Borrowed(&'a [u8]),
    /// The result of a function.
    Owned(Vec<u8>),
    /// A function result stored in a variable, list or map. Reference-counted to make cloning cheap.
    Shared(Rc<Vec<u8>>),
}

impl Text<'_> {
    /// Returns the bytes.
    pub fn bytes(&self) -> &[u8] {
        match self {
            Text::Borrowed(bytes) => bytes,
            Text::Owned(bytes) => bytes,
            Text::Shared(bytes) => bytes,
        }
    }

    /// Returns the longest valid UTF-8 prefix, for functions that operate on characters.
    pub fn as_str(&self) -> &str {
        match str::from_utf8(self.bytes()) {
            Ok(text) => text,
            Err(e) => str::from_utf8(&self.bytes()[..e.valid_up_to()]).unwrap_or_default(),
        }
    }
}

/// The elements of a [`Value::List`].
#[derive(Clone, Debug)]
pub struct List<'a> {
    items: Vec<Value<'a>>,
    depth: u8,
}

impl<'a> std::ops::Deref for List<'a> {
    type Target = [Value<'a>];
    fn deref(&self) -> &[Value<'a>] {
        &self.items
    }
}

/// The entries of a [`Value::Map`].
#[derive(Clone, Debug)]
pub struct Map<'a> {
    items: BTreeMap<String, Value<'a>>,
    depth: u8,
}

impl<'a> std::ops::Deref for Map<'a> {
    type Target = BTreeMap<String, Value<'a>>;
    fn deref(&self) -> &BTreeMap<String, Value<'a>> {
        &self.items
    }
}

/// Maximum nesting depth of lists and maps, because printing and dropping them is recursive. The JSON
/// parser's own limit is 128.
const MAX_DEPTH: u8 = 130;

/// A timestamp with a time zone, like Go's `time.Time`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Time {
    /// Seconds since the Unix epoch.
    pub seconds: i64,
    /// Nanoseconds within the second.
    pub nanos: u32,
    /// The time zone used for formatting.
    pub zone: chrono_tz::Tz,
}

impl Time {
    /// Go's zero time: January 1 of year 1.
    pub const ZERO: Time = Time { seconds: -62_135_596_800, nanos: 0, zone: chrono_tz::UTC };

    /// Creates a UTC timestamp from nanoseconds since the Unix epoch.
    pub fn from_nanos(nanos: i128) -> Self {
        Self {
            seconds: nanos.div_euclid(1_000_000_000) as i64,
            nanos: nanos.rem_euclid(1_000_000_000) as u32,
            zone: chrono_tz::UTC,
        }
    }

    /// Returns the nanoseconds since the Unix epoch.
    pub fn unix_nanos(&self) -> i128 {
        i128::from(self.seconds) * 1_000_000_000 + i128::from(self.nanos)
    }
}

/// An integer that prints as a name, such as Go's `time.Month`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Named {
    /// The numeric value, used by `printf "%d"` and comparisons.
    pub number: i64,
    /// The printed name, such as `January`.
    pub name: &'static str,
    /// The Go type name.
    pub type_name: &'static str,
}

impl<'a> Value<'a> {
    /// Creates a string value.
    pub fn text(text: impl Into<Cow<'a, str>>) -> Self {
        Value::Text(match text.into() {
            Cow::Borrowed(text) => Text::Borrowed(text.as_bytes()),
            Cow::Owned(text) => Text::Owned(text.into_bytes()),
        })
    }

    /// Creates a string value from bytes, which need not be UTF-8.
    pub fn bytes(bytes: impl Into<Cow<'a, [u8]>>) -> Self {
        Value::Text(match bytes.into() {
            Cow::Borrowed(bytes) => Text::Borrowed(bytes),
            Cow::Owned(bytes) => Text::Owned(bytes),
        })
    }

    /// Creates a list. Fails if it would nest more than 130 levels deep.
    pub fn list(items: impl IntoIterator<Item = Value<'a>>) -> Result<Self, TemplateError> {
        let items: Vec<Value<'a>> = items.into_iter().map(Value::into_shared).collect();
        let depth = container_depth(items.iter())?;
        Ok(Value::List(Rc::new(List { items, depth })))
    }

    /// Creates a map. Fails if it would nest more than 130 levels deep.
    pub fn map(items: impl IntoIterator<Item = (String, Value<'a>)>) -> Result<Self, TemplateError> {
        let items: BTreeMap<_, _> = items.into_iter().map(|(k, v)| (k, v.into_shared())).collect();
        let depth = container_depth(items.values())?;
        Ok(Value::Map(Rc::new(Map { items, depth })))
    }

    /// Converts a JSON value. All numbers become floats, as in Go. Fails beyond 130 levels of nesting.
    pub fn from_json(json: serde_json::Value) -> Result<Self, TemplateError> {
        match json {
            serde_json::Value::Null => Ok(Value::Nil),
            serde_json::Value::Bool(flag) => Ok(Value::Bool(flag)),
            serde_json::Value::Number(number) => Ok(Value::Float(number.as_f64().unwrap_or(f64::NAN))),
            serde_json::Value::String(text) => Ok(Value::text(text)),
            serde_json::Value::Array(array) => {
                let items: Vec<_> = array.into_iter().map(Value::from_json).collect::<Result<_, _>>()?;
                Value::list(items)
            }
            serde_json::Value::Object(object) => {
                let mut pairs = Vec::with_capacity(object.len());
                for (key, value) in object {
                    pairs.push((key, Value::from_json(value)?));
                }
                Value::map(pairs)
            }
        }
    }

    /// Makes an owned string reference-counted, so that cloning is cheap.
    pub(crate) fn into_shared(self) -> Self {
        match self {
            Value::Text(Text::Owned(bytes)) => Value::Text(Text::Shared(Rc::new(bytes))),
            other => other,
        }
    }

    /// Returns the value's truthiness, as used by `if`, `with`, `and`, `or` and `not`.
    pub fn is_truthy(&self) -> bool {
        match self {
            Value::Nil => false,
            Value::Bool(b) => *b,
            Value::Int(i) => *i != 0,
            Value::Named(named) => named.number != 0,
            Value::Float(f) => *f != 0.0,
            Value::Text(text) => !text.bytes().is_empty(),
            Value::List(list) => !list.is_empty(),
            Value::Map(map) => !map.is_empty(),
            Value::Record(record) => !record.is_empty(),
            Value::Time(_) => true,
        }
    }

    /// Returns the value's Go type name, for error messages.
    pub fn type_name(&self) -> &'static str {
        match self {
            Value::Nil => "nil",
            Value::Bool(_) => "bool",
            Value::Int(_) => "int",
            Value::Float(_) => "float64",
            Value::Text(_) => "string",
            Value::Time(_) => "time.Time",
            Value::Named(named) => named.type_name,
            Value::List(_) => "[]interface {}",
            Value::Map(_) => "map[string]interface {}",
            Value::Record(record) => record.type_name(),
        }
    }

    /// Appends the value like Go's `fmt.Print`, but nil prints as `<no value>`. Fails if `out` is full.
    pub fn print(&self, out: &mut BoundedBuffer<'_>) -> Result<(), BudgetExceeded> {
        match self {
            Value::Nil => out.push(b"<no value>"),
            Value::Bool(b) => out.push(if *b { b"true" } else { b"false" }),
            Value::Int(i) => out.push(itoa::Buffer::new().format(*i).as_bytes()),
            Value::Float(f) => out.push(format_float_short(*f).as_bytes()),
            Value::Text(text) => out.push(text.bytes()),
            Value::Time(time) => out.push(layout::format_default(time).as_bytes()),
            Value::Named(named) => out.push(named.name.as_bytes()),
            Value::List(list) => {
                out.push(b"[")?;
                for (i, value) in list.iter().enumerate() {
                    if i > 0 {
                        out.push(b" ")?;
                    }
                    value.print_operand(out)?;
                }
                out.push(b"]")
            }
            Value::Map(map) => print_pairs(map.iter(), out),
            Value::Record(record) => print_pairs(record.fields().iter(), out),
        }
    }

    /// Like [`Self::print`], but prints nil as `<nil>`. Used in lists, maps and the operands of `print`.
    pub(crate) fn print_operand(&self, out: &mut BoundedBuffer<'_>) -> Result<(), BudgetExceeded> {
        match self {
            Value::Nil => out.push(b"<nil>"),
            other => other.print(out),
        }
    }
}

fn print_pairs<'v, 'a: 'v>(
    pairs: impl Iterator<Item = (&'v String, &'v Value<'a>)>,
    out: &mut BoundedBuffer<'_>,
) -> Result<(), BudgetExceeded> {
    out.push(b"map[")?;
    for (i, (name, value)) in pairs.enumerate() {
        if i > 0 {
            out.push(b" ")?;
        }
        out.push(name.as_bytes())?;
        out.push(b":")?;
        value.print_operand(out)?;
    }
    out.push(b"]")
}

/// Returns the nesting depth of a list or map that contains `values`.
fn container_depth<'v, 'a: 'v>(values: impl Iterator<Item = &'v Value<'a>>) -> Result<u8, TemplateError> {
    let inner = values.map(|value| match value {
        Value::List(list) => list.depth,
        Value::Map(map) => map.depth,
        Value::Nil
        | Value::Bool(_)
        | Value::Int(_)
        | Value::Float(_)
        | Value::Text(_)
        | Value::Time(_)
        | Value::Named(_)
        | Value::Record(_) => 0,
    });

    let depth = inner.max().unwrap_or(0) + 1;
    if depth > MAX_DEPTH {
        return Err(TemplateError::new(format!("value exceeds the maximum nesting depth of {MAX_DEPTH}")));
    }
    Ok(depth)
}
