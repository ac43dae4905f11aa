//! The Sprig template functions that Loki and Promtail provide. The input string is the last argument, so
//! that it can be piped in.

use super::Parameter::{Any, Int, Text, Time};
use super::strings::{Ends, lower, replace, trim, trim_prefix, trim_suffix, upper};
use super::{Arguments, Call, Function, FunctionResult, VARIADIC};
use crate::base64;
use crate::budget::BudgetExceeded;
use crate::error::TemplateError;
use crate::number::{Operator, decimal_operation, to_float, to_int};
use crate::value::Value;
use crate::{layout, value};

/// The subset of Sprig that Loki provides.
///
/// Each row has the name, the minimum and maximum argument count, the parameter types (the last one repeats) and the
/// implementation.
pub const SPRIG: &[Function] = &[
    // Time.
    Function::new("now", 0, 0, &[], |call, _| Ok(Value::Time(call.now()))),
    Function::new("date", 2, 2, &[Text, Any], date),
    Function::new("toDate", 2, 2, &[Text], |_, args| {
        let time = layout::parse(args.text(0), args.text(1), chrono_tz::UTC);
        Ok(Value::Time(time.unwrap_or(value::Time::ZERO)))
    }),
    Function::new("unixEpoch", 1, 1, &[Time], |_, args| Ok(Value::text(args.time(0).seconds.to_string()))),
    // Strings.
    Function::new("lower", 1, 1, &[Text], |_, args| Ok(lower(args.bytes(0)))),
    Function::new("upper", 1, 1, &[Text], |_, args| Ok(upper(args.bytes(0)))),
    Function::new("title", 1, 1, &[Text], |_, args| Ok(Value::text(title(args.text(0))))),
    Function::new("trunc", 2, 2, &[Int, Text], |_, args| {
        Ok(Value::bytes(trunc(args.int(0), args.bytes(1)).to_vec()))
    }),
    Function::new("substr", 3, 3, &[Int, Int, Text], |_, args| {
        substr(args.int(0), args.int(1), args.bytes(2))
    }),
    Function::new("contains", 2, 2, &[Text], |_, args| {
        Ok(Value::Bool(memchr::memmem::find(args.bytes(1), args.bytes(0)).is_some()))
    }),
    Function::new("hasPrefix", 2, 2, &[Text], |_, args| {
        Ok(Value::Bool(args.bytes(1).starts_with(args.bytes(0))))
    }),
    Function::new("hasSuffix", 2, 2, &[Text], |_, args| {
        Ok(Value::Bool(args.bytes(1).ends_with(args.bytes(0))))
    }),
    Function::new("indent", 2, 2, &[Int, Text], |call, args| indent(call, args, "")),
    Function::new("nindent", 2, 2, &[Int, Text], |call, args| indent(call, args, "\n")),
    Function::new("replace", 3, 3, &[Text], |call, args| {
        call.write(|out| replace(args.text(2), args.text(0), args.text(1), usize::MAX, out))
    }),
    Function::new("repeat", 2, 2, &[Int, Text], |call, args| {
        let mut out = call.buffer();
        out.repeat(args.text(1).as_bytes(), repeat_count(args.int(0))?)?;
        Ok(out.into())
    }),
    Function::new("trim", 1, 1, &[Text], |_, args| Ok(Value::text(args.text(0).trim().to_owned()))),
    Function::new("trimAll", 2, 2, &[Text], |_, args| Ok(trim(args.text(1), args.text(0), Ends::Both))),
    Function::new("trimPrefix", 2, 2, &[Text], |_, args| Ok(trim_prefix(args.text(1), args.text(0)))),
    Function::new("trimSuffix", 2, 2, &[Text], |_, args| Ok(trim_suffix(args.text(1), args.text(0)))),
    // `default FALLBACK VALUE`
    Function::new("default", 2, 2, &[Any], |_, args| {
        Ok(if args[1].is_truthy() { args[1].clone() } else { args[0].clone() })
    }),
    Function::new("fromJson", 1, 1, &[Text], from_json),
    Function::new("b64enc", 1, 1, &[Text], |_, args| Ok(Value::text(base64::encode(args.bytes(0))))),
    // As in Sprig, invalid input yields the error message as the result.
    Function::new("b64dec", 1, 1, &[Text], |_, args| match base64::decode(args.bytes(0)) {
        Ok(bytes) => Ok(Value::bytes(bytes)),
        Err(error) => Ok(Value::text(error.to_string())),
    }),
    // Numbers.
    Function::new("int", 1, 1, &[Any], |_, args| Ok(Value::Int(args.int(0)))),
    Function::new("float64", 1, 1, &[Any], |_, args| Ok(Value::Float(args.float(0)))),
    Function::new("add", 0, VARIADIC, &[Any], |_, args| {
        Ok(Value::Int(args.iter().map(to_int).fold(0, i64::wrapping_add)))
    }),
    Function::new("sub", 2, 2, &[Any], |_, args| Ok(Value::Int(args.int(0).wrapping_sub(args.int(1))))),
    Function::new("mul", 1, VARIADIC, &[Any], |_, args| {
        Ok(Value::Int(args.iter().map(to_int).fold(1, i64::wrapping_mul)))
    }),
    Function::new("div", 2, 2, &[Any], |_, args| divide(args, i64::wrapping_div)),
    Function::new("mod", 2, 2, &[Any], |_, args| divide(args, i64::wrapping_rem)),
    Function::new("addf", 0, VARIADIC, &[Any], |_, args| decimal_operation(Operator::Add, &args)),
    Function::new("subf", 1, VARIADIC, &[Any], |_, args| decimal_operation(Operator::Subtract, &args)),
    Function::new("mulf", 1, VARIADIC, &[Any], |_, args| decimal_operation(Operator::Multiply, &args)),
    Function::new("divf", 1, VARIADIC, &[Any], |_, args| decimal_operation(Operator::Divide, &args)),
    Function::new("max", 1, VARIADIC, &[Any], |_, args| {
        Ok(Value::Int(args.iter().map(to_int).max().unwrap_or(0)))
    }),
    Function::new("min", 1, VARIADIC, &[Any], |_, args| {
        Ok(Value::Int(args.iter().map(to_int).min().unwrap_or(0)))
    }),
    Function::new("maxf", 1, VARIADIC, &[Any], |_, args| {
        Ok(Value::Float(args.iter().map(to_float).fold(f64::NEG_INFINITY, f64::max)))
    }),
    Function::new("minf", 1, VARIADIC, &[Any], |_, args| {
        Ok(Value::Float(args.iter().map(to_float).fold(f64::INFINITY, f64::min)))
    }),
    Function::new("ceil", 1, 1, &[Any], |_, args| Ok(Value::Float(args.float(0).ceil()))),
    Function::new("floor", 1, 1, &[Any], |_, args| Ok(Value::Float(args.float(0).floor()))),
    Function::new("round", 2, 3, &[Any, Int, Any], |_, args| Ok(Value::Float(round(args)))),
];

/// Implements `date LAYOUT TIME`. An integer counts as Unix seconds, and any other type as the current time.
fn date<'a>(call: &mut Call<'_>, args: Arguments<'_, 'a>) -> FunctionResult<'a> {
    let time = match args[1] {
        Value::Time(time) => time,
        Value::Int(seconds) => value::Time { seconds, nanos: 0, zone: chrono_tz::UTC },
        _ => call.now(),
    };
    Ok(Value::text(layout::format(&time, args.text(0))))
}

/// Implements `div` and `mod`.
fn divide<'a>(args: Arguments<'_, 'a>, operation: impl Fn(i64, i64) -> i64) -> FunctionResult<'a> {
    match args.int(1) {
        0 => Err(TemplateError::new("runtime error: integer divide by zero")),
        divisor => Ok(Value::Int(operation(args.int(0), divisor))),
    }
}

/// Implements `round VALUE PLACES [THRESHOLD]`.
fn round(args: Arguments<'_, '_>) -> f64 {
    /// Keeps the scale finite and nonzero.
    const MAX_PLACES: i64 = 300;

    let scale = 10f64.powi(args.int(1).clamp(-MAX_PLACES, MAX_PLACES) as i32);
    let threshold = args.get(2).map_or(0.5, to_float);
    let scaled = args.float(0) * scale;
    let rounded = if scaled.fract() >= threshold { scaled.ceil() } else { scaled.floor() };
    rounded / scale
}

/// Validates a repeat count. The error is the panic message of Go's `strings.Repeat`.
fn repeat_count(count: i64) -> Result<usize, TemplateError> {
    usize::try_from(count).map_err(|_| TemplateError::new("strings: negative Repeat count"))
}

/// Capitalizes the first letter of each word, like Go's `strings.Title`. Word separators are whitespace and
/// all ASCII characters other than letters, digits and `_`.
pub(super) fn title(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut at_word_start = true;
    for c in text.chars() {
        if at_word_start {
            out.extend(c.to_uppercase());
        } else {
            out.push(c);
        }
        at_word_start = if c.is_ascii() {
            !(c.is_ascii_alphanumeric() || c == '_')
        } else {
            !c.is_alphanumeric() && c.is_whitespace()
        };
    }
    out
}

/// Returns the first `count` bytes, or the last ones if `count` is negative.
fn trunc(count: i64, text: &[u8]) -> &[u8] {
    let len = text.len() as i64;
    match count {
        0.. if len > count => &text[..count as usize],
        ..0 if len.saturating_add(count) > 0 => &text[(len + count) as usize..],
        _ => text,
    }
}

fn substr<'a>(start: i64, end: i64, text: &[u8]) -> FunctionResult<'a> {
    let len = text.len() as i64;
    let from = start.max(0);
    // Sprig replaces an out-of-range `end` with the length, but only if `start` is not negative.
    let to = if start >= 0 && !(0..=len).contains(&end) { len } else { end };

    if from > to || to > len || to < 0 {
        return Err(TemplateError::new(format!("runtime error: slice bounds out of range [{from}:{to}]")));
    }
    Ok(Value::bytes(text[from as usize..to as usize].to_vec()))
}

/// Indents each line with spaces and prepends `prefix` to the result.
fn indent<'a>(call: &mut Call<'_>, args: Arguments<'_, 'a>, prefix: &str) -> FunctionResult<'a> {
    let spaces = repeat_count(args.int(0))?;
    let mut out = call.buffer();
    out.push(prefix.as_bytes())?;
    for (i, line) in args.text(1).split('\n').enumerate() {
        if i > 0 {
            out.push(b"\n")?;
        }
        out.fill(b' ', spaces)?;
        out.push(line.as_bytes())?;
    }
    Ok(out.into())
}

fn from_json<'a>(call: &mut Call<'_>, args: Arguments<'_, 'a>) -> FunctionResult<'a> {
    let text = args.bytes(0);
    charge_json(call, text)?;
    match serde_json::from_slice(text) {
        Ok(json) => Value::from_json(json),
        Err(_) => Ok(Value::Nil),
    }
}

/// Charges the memory needed to parse a JSON document. Every nested value follows a `,`, `[` or `{`, and
/// exists twice during the conversion: as a JSON value and as a template value.
fn charge_json(call: &mut Call<'_>, text: &[u8]) -> Result<(), BudgetExceeded> {
    const VALUE_BYTES: usize = size_of::<Value<'_>>() + size_of::<serde_json::Value>();
    let values = 1 + text.iter().filter(|b| matches!(b, b',' | b'[' | b'{')).count();
    call.charge_bytes(values * VALUE_BYTES)
}
