//! Go's `fmt.Sprintf`, for the value types that templates support.

use crate::budget::{BoundedBuffer, BudgetExceeded};
use crate::strings::quote;
use crate::units::format_float_short;
use crate::value::Value;

/// The flags, width and precision between `%` and the verb.
#[derive(Default)]
struct Spec {
    minus: bool,
    plus: bool,
    sharp: bool,
    space: bool,
    zero: bool,
    width: Option<usize>,
    precision: Option<usize>,
}

/// Larger widths and precisions are clamped to this value. Go rejects them.
const MAX_WIDTH: usize = 1_000_000;
/// Maximum number of decimal places in an `f64`. Any further digits are zeros.
const MAX_FRACTION_DIGITS: usize = 1_074;

/// Formats `values` according to `format`. As in Go, errors such as `%!d(MISSING)` appear in the output.
pub(crate) fn sprintf(
    format: &[u8],
    values: &[Value<'_>],
    out: &mut BoundedBuffer<'_>,
) -> Result<(), BudgetExceeded> {
    let format = String::from_utf8_lossy(format);
    let mut rest = &format[..];
    let mut next_arg = 0;
    // Like Go, do not report unused arguments if the format has an explicit argument index.
    let mut reordered = false;
    while let Some(offset) = rest.find('%') {
        out.push(&rest.as_bytes()[..offset])?;
        rest = &rest[offset + 1..];
        let mut spec = parse_flags(&mut rest);
        reordered |= parse_argument_index(&mut rest, &mut next_arg);
        spec.width = parse_count(&mut rest, values, &mut next_arg);
        if let Some(after) = rest.strip_prefix('.') {
            rest = after;
            spec.precision = Some(parse_count(&mut rest, values, &mut next_arg).unwrap_or(0));
        }
        reordered |= parse_argument_index(&mut rest, &mut next_arg);
        let Some(verb) = rest.chars().next() else {
            out.push(b"%!(NOVERB)")?;
            break;
        };
        rest = &rest[verb.len_utf8()..];
        if verb == '%' {
            out.push(b"%")?;
            continue;
        }
        let Some(value) = values.get(next_arg) else {
            out.push(format!("%!{verb}(MISSING)").as_bytes())?;
            continue;
        };
        next_arg += 1;
        write_operand(&spec, verb, value, out)?;
    }
    out.push(rest.as_bytes())?;
    if !reordered && next_arg < values.len() {
        out.push(b"%!(EXTRA ")?;
        for (i, value) in values[next_arg..].iter().enumerate() {
            out.push(if i > 0 { b", " } else { b"" })?;
            write_typed(value, out)?;
        }
        out.push(b")")?;
    }
    Ok(())
}

fn parse_flags(rest: &mut &str) -> Spec {
    let mut spec = Spec::default();
    loop {
        match rest.bytes().next() {
            Some(b'-') => {
                spec.minus = true;
                spec.zero = false;
            }
            Some(b'+') => spec.plus = true,
            Some(b'#') => spec.sharp = true,
            Some(b' ') => spec.space = true,
            Some(b'0') => spec.zero = !spec.minus,
            _ => return spec,
        }
        *rest = &rest[1..];
    }
}

/// Parses an explicit argument index such as `[2]` into `next_arg`. Returns `true` if there was one.
fn parse_argument_index(rest: &mut &str, next_arg: &mut usize) -> bool {
    let Some((digits, after)) = rest.strip_prefix('[').and_then(|r| r.split_once(']')) else { return false };
    let Some(index) = digits.parse::<usize>().ok().and_then(|i| i.checked_sub(1)) else { return false };
    (*rest, *next_arg) = (after, index);
    true
}

/// Parses a width or a precision. `*` takes it from the next argument.
fn parse_count(rest: &mut &str, values: &[Value<'_>], next_arg: &mut usize) -> Option<usize> {
    if let Some(after) = rest.strip_prefix('*') {
        *rest = after;
        let value = values.get(*next_arg);
        *next_arg = next_arg.saturating_add(1);
        return match value {
            Some(Value::Int(i)) => usize::try_from(*i).ok().map(|w| w.min(MAX_WIDTH)),
            _ => None,
        };
    }
    let len = rest.bytes().take_while(u8::is_ascii_digit).count();
    let value = rest[..len].parse::<usize>().ok().map(|w| w.min(MAX_WIDTH));
    *rest = &rest[len..];
    value
}

/// Writes an operand with its type, as in format errors: `int=5`.
fn write_typed(value: &Value<'_>, out: &mut BoundedBuffer<'_>) -> Result<(), BudgetExceeded> {
    out.push(value.type_name().as_bytes())?;
    out.push(b"=")?;
    value.print(out)
}

fn write_operand(
    spec: &Spec,
    verb: char,
    value: &Value<'_>,
    out: &mut BoundedBuffer<'_>,
) -> Result<(), BudgetExceeded> {
    match (verb, value) {
        ('T', value) => pad(spec, value.type_name().as_bytes(), out),
        ('d' | 'v', Value::Int(i)) => write_integer(spec, *i, 10, false, out),
        ('b', Value::Int(i)) => write_integer(spec, *i, 2, false, out),
        ('o' | 'O', Value::Int(i)) => write_integer(spec, *i, 8, false, out),
        ('x' | 'X', Value::Int(i)) => write_integer(spec, *i, 16, verb == 'X', out),
        ('c', Value::Int(i)) => pad(spec, to_char(*i).to_string().as_bytes(), out),
        ('q', Value::Int(i)) => pad(spec, format!("'{}'", to_char(*i)).as_bytes(), out),
        ('U', Value::Int(i)) => pad(spec, format!("U+{i:04X}").as_bytes(), out),
        ('e' | 'E' | 'f' | 'F' | 'g' | 'G' | 'v', Value::Float(f)) => write_float(spec, verb, *f, out),
        ('t', Value::Bool(b)) => pad(spec, b.to_string().as_bytes(), out),
        ('v', Value::Nil) => pad(spec, b"<nil>", out),
        ('s', Value::Text(text)) => pad(spec, truncate(spec, text.bytes()), out),
        ('v', Value::Text(text)) if !spec.sharp => pad(spec, text.bytes(), out),
        ('q' | 'v', Value::Text(text)) => {
            out.check_capacity(text.bytes().len())?;
            pad(spec, quote(text.as_str()).as_bytes(), out)
        }
        ('x' | 'X', Value::Text(text)) => {
            out.check_capacity(2 * text.bytes().len())?;
            let digits = if verb == 'x' { b"0123456789abcdef" } else { b"0123456789ABCDEF" };
            let hex = |b: &u8| [digits[usize::from(b >> 4)], digits[usize::from(b & 15)]];
            pad(spec, &text.bytes().iter().flat_map(hex).collect::<Vec<u8>>(), out)
        }
        ('d' | 'b' | 'o' | 'x' | 'X', Value::Named(named)) => {
            write_operand(spec, verb, &Value::Int(named.number), out)
        }
        ('v', _)
        | ('s', Value::Time(_) | Value::Named(_) | Value::List(_) | Value::Map(_) | Value::Record(_)) => {
            let mut printed = out.scratch();
            value.print(&mut printed)?;
            pad(spec, printed.as_bytes(), out)
        }
        _ => {
            out.push(format!("%!{verb}(").as_bytes())?;
            match value {
                Value::Nil => out.push(b"<nil>")?,
                value => write_typed(value, out)?,
            }
            out.push(b")")
        }
    }
}

fn to_char(code: i64) -> char {
    u32::try_from(code).ok().and_then(char::from_u32).unwrap_or(char::REPLACEMENT_CHARACTER)
}

/// Truncates `text` to `spec.precision` characters.
fn truncate<'t>(spec: &Spec, text: &'t [u8]) -> &'t [u8] {
    let Some(precision) = spec.precision else { return text };
    let len = match std::str::from_utf8(text) {
        Ok(text) => text.char_indices().nth(precision).map_or(text.len(), |(offset, _)| offset),
        Err(_) => precision.min(text.len()),
    };
    &text[..len]
}

fn write_integer(
    spec: &Spec,
    value: i64,
    base: u32,
    upper: bool,
    out: &mut BoundedBuffer<'_>,
) -> Result<(), BudgetExceeded> {
    let magnitude = value.unsigned_abs();
    let digits = match (base, upper) {
        (2, _) => format!("{magnitude:b}"),
        (8, _) => format!("{magnitude:o}"),
        (16, false) => format!("{magnitude:x}"),
        (16, true) => format!("{magnitude:X}"),
        _ => magnitude.to_string(),
    };
    let prefix = match base {
        16 if spec.sharp => "0x",
        8 if spec.sharp => "0",
        2 if spec.sharp => "0b",
        _ => "",
    };
    let mut text = out.scratch();
    text.push(sign(spec, value < 0).as_bytes())?;
    text.push(prefix.as_bytes())?;
    text.fill(b'0', spec.precision.unwrap_or(0).saturating_sub(digits.len()))?;
    text.push(digits.as_bytes())?;
    pad_number(spec, text.as_bytes(), out)
}

fn sign(spec: &Spec, negative: bool) -> &'static str {
    if negative {
        "-"
    } else if spec.plus {
        "+"
    } else if spec.space {
        " "
    } else {
        ""
    }
}

fn write_float(
    spec: &Spec,
    verb: char,
    value: f64,
    out: &mut BoundedBuffer<'_>,
) -> Result<(), BudgetExceeded> {
    if value.is_infinite() {
        return pad_number(spec, if value < 0.0 { b"-Inf" } else { b"+Inf" }, out);
    }
    let magnitude = value.abs();
    let precision = spec.precision.unwrap_or(6);
    let digits = precision.min(MAX_FRACTION_DIGITS);
    // Trailing zeros for a precision above `MAX_FRACTION_DIGITS`.
    let mut zeros = 0;
    let body = match verb {
        _ if value.is_nan() => "NaN".to_owned(),
        'f' | 'F' => {
            zeros = precision - digits;
            format!("{magnitude:.digits$}")
        }
        'e' | 'E' => format_exponent(&format!("{magnitude:.digits$e}"), verb == 'E'),
        _ => match spec.precision {
            None => format_float_short(magnitude),
            Some(_) => format_general(magnitude, digits.max(1), verb == 'G'),
        },
    };
    let mut text = out.scratch();
    text.push(sign(spec, value.is_sign_negative() && !value.is_nan()).as_bytes())?;
    text.push(body.as_bytes())?;
    text.fill(b'0', zeros)?;
    pad_number(spec, text.as_bytes(), out)
}

/// Converts Rust's exponent notation (`1e5`) to Go's, which has a sign and at least two digits (`1e+05`).
fn format_exponent(text: &str, upper: bool) -> String {
    let (mantissa, exponent) = text.split_once('e').unwrap_or((text, "0"));
    let (sign, digits) = exponent.strip_prefix('-').map_or(('+', exponent), |d| ('-', d));
    format!("{mantissa}{}{sign}{digits:0>2}", if upper { 'E' } else { 'e' })
}

/// Formats `%g` with `precision` significant digits, without trailing zeros.
fn format_general(value: f64, precision: usize, upper: bool) -> String {
    let scientific = format!("{value:.*e}", precision - 1);
    let (mantissa, power) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let power: i32 = power.parse().unwrap_or(0);
    let strip = |t: &str| {
        if t.contains('.') { t.trim_end_matches('0').trim_end_matches('.').to_owned() } else { t.to_owned() }
    };
    if power < -4 || power >= precision as i32 {
        return format_exponent(&format!("{}e{power}", strip(mantissa)), upper);
    }
    let decimals = (precision as i32 - 1 - power).max(0) as usize;
    strip(&format!("{value:.decimals$}"))
}

fn pad(spec: &Spec, text: &[u8], out: &mut BoundedBuffer<'_>) -> Result<(), BudgetExceeded> {
    write_padded(spec, b"", text, out)
}

/// Pads a number: zeros go between its sign and its digits.
fn pad_number(spec: &Spec, text: &[u8], out: &mut BoundedBuffer<'_>) -> Result<(), BudgetExceeded> {
    let signed = matches!(text.first(), Some(b'-' | b'+' | b' '));
    let (sign, digits) = text.split_at(usize::from(signed));
    write_padded(spec, sign, digits, out)
}

fn write_padded(
    spec: &Spec,
    sign: &[u8],
    text: &[u8],
    out: &mut BoundedBuffer<'_>,
) -> Result<(), BudgetExceeded> {
    let padding = match spec.width {
        None => 0,
        Some(width) => width.saturating_sub(sign.len() + char_count(text)),
    };
    let (before, zeros, after) = match (spec.minus, spec.zero) {
        (true, _) => (0, 0, padding),
        (false, true) => (0, padding, 0),
        (false, false) => (padding, 0, 0),
    };
    out.fill(b' ', before)?;
    out.push(sign)?;
    out.fill(b'0', zeros)?;
    out.push(text)?;
    out.fill(b' ', after)
}

/// Counts characters like Go: each invalid UTF-8 byte counts as one.
fn char_count(text: &[u8]) -> usize {
    text.utf8_chunks().map(|c| c.valid().chars().count() + c.invalid().len()).sum()
}
