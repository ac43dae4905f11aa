//! Go's `fmt.Sprintf`, for the value types that templates support.

use skald_literals::strings::quote;
use skald_literals::units::{format_exponent, format_float_short};

use crate::budget::{BoundedBuffer, BudgetExceeded};
use crate::value::Value;

/// The flags, width and precision between `%` and the verb.
#[derive(Default)]
struct Spec {
    /// `-`: pad on the right.
    minus: bool,
    /// `+`: print the sign of positive numbers.
    plus: bool,
    /// `#`: use the alternate form, such as a `0x` prefix.
    sharp: bool,
    /// A space: print a space in place of a positive sign.
    space: bool,
    /// `0`: pad with leading zeros.
    zero: bool,
    width: Option<usize>,
    precision: Option<usize>,
}

/// Larger widths and precisions are clamped to this value. Go rejects them.
const MAX_WIDTH: usize = 1_000_000;
/// Maximum number of decimal places in an `f64`. Any further digits are zeros.
const MAX_FRACTION_DIGITS: usize = 1_074;
/// The precision of `%e` and `%f` if the format has none.
const DEFAULT_PRECISION: usize = 6;

/// Formats `values` according to `format`. As in Go, errors such as `%!d(MISSING)` appear in the output.
pub(crate) fn sprintf(
    format: &[u8],
    values: &[Value<'_>],
    out: &mut BoundedBuffer<'_>,
) -> Result<(), BudgetExceeded> {
    let format = String::from_utf8_lossy(format);
    let mut rest = &format[..];
    let mut operands = Operands { values, next: 0, is_reordered: false };

    while let Some(offset) = rest.find('%') {
        out.push(&rest.as_bytes()[..offset])?;
        rest = &rest[offset + 1..];
        let spec = parse_spec(&mut rest, &mut operands);
        let Some(verb) = rest.chars().next() else {
            out.push(b"%!(NOVERB)")?;
            break;
        };
        rest = &rest[verb.len_utf8()..];

        if verb == '%' {
            out.push(b"%")?;
        } else if let Some(value) = values.get(operands.next) {
            operands.next += 1;
            write_operand(&spec, verb, value, out)?;
        } else {
            out.push(format!("%!{verb}(MISSING)").as_bytes())?;
        }
    }
    out.push(rest.as_bytes())?;

    // Like Go, do not report unused arguments if the format has an explicit argument index.
    if !operands.is_reordered && operands.next < values.len() {
        write_unused(&values[operands.next..], out)?;
    }
    Ok(())
}

/// A cursor over the values to format.
struct Operands<'v, 'a> {
    values: &'v [Value<'a>],
    next: usize,
    /// Whether an explicit index has moved the cursor.
    is_reordered: bool,
}

/// Parses the text between `%` and the verb. An argument index may precede both the width and the verb: `%[2]*[1]d`.
fn parse_spec(rest: &mut &str, operands: &mut Operands<'_, '_>) -> Spec {
    let mut spec = parse_flags(rest);
    parse_argument_index(rest, operands);
    spec.width = parse_count(rest, operands);
    if let Some(after) = rest.strip_prefix('.') {
        *rest = after;
        spec.precision = Some(parse_count(rest, operands).unwrap_or(0));
    }
    parse_argument_index(rest, operands);
    spec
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

/// Parses an explicit argument index such as `[2]`, if there is one, and moves the cursor there.
fn parse_argument_index(rest: &mut &str, operands: &mut Operands<'_, '_>) {
    if let Some(bracketed) = rest.strip_prefix('[')
        && let Some((digits, after)) = bracketed.split_once(']')
        && let Ok(position @ 1..) = digits.parse::<usize>()
    {
        *rest = after;
        operands.next = position - 1;
        operands.is_reordered = true;
    }
}

/// Parses a width or a precision. `*` takes it from the next argument.
fn parse_count(rest: &mut &str, operands: &mut Operands<'_, '_>) -> Option<usize> {
    if let Some(after) = rest.strip_prefix('*') {
        *rest = after;
        let value = operands.values.get(operands.next);
        operands.next = operands.next.saturating_add(1);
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

fn write_unused(values: &[Value<'_>], out: &mut BoundedBuffer<'_>) -> Result<(), BudgetExceeded> {
    out.push(b"%!(EXTRA ")?;
    for (i, value) in values.iter().enumerate() {
        if i > 0 {
            out.push(b", ")?;
        }
        write_typed(value, out)?;
    }
    out.push(b")")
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
        ('d' | 'v' | 'b' | 'o' | 'O' | 'x' | 'X', Value::Int(i)) => write_integer(spec, verb, *i, out),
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
            pad(spec, &to_hex(verb, text.bytes()), out)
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
        _ => write_bad_verb(verb, value, out),
    }
}

/// Reports a verb that does not apply to the operand: `%!d(string=a)`.
fn write_bad_verb(verb: char, value: &Value<'_>, out: &mut BoundedBuffer<'_>) -> Result<(), BudgetExceeded> {
    out.push(format!("%!{verb}(").as_bytes())?;
    match value {
        Value::Nil => out.push(b"<nil>")?,
        value => write_typed(value, out)?,
    }
    out.push(b")")
}

fn to_hex(verb: char, bytes: &[u8]) -> Vec<u8> {
    let digits = if verb == 'x' { b"0123456789abcdef" } else { b"0123456789ABCDEF" };
    bytes.iter().flat_map(|byte| [byte >> 4, byte & 0xf]).map(|nibble| digits[usize::from(nibble)]).collect()
}

fn to_char(code: i64) -> char {
    u32::try_from(code).ok().and_then(char::from_u32).unwrap_or(char::REPLACEMENT_CHARACTER)
}

/// Truncates `text` to `spec.precision` characters.
fn truncate<'t>(spec: &Spec, text: &'t [u8]) -> &'t [u8] {
    let Some(precision) = spec.precision else { return text };
    let len = match str::from_utf8(text) {
        Ok(text) => text.char_indices().nth(precision).map_or(text.len(), |(offset, _)| offset),
        Err(_) => precision.min(text.len()),
    };
    &text[..len]
}

fn write_integer(
    spec: &Spec,
    verb: char,
    value: i64,
    out: &mut BoundedBuffer<'_>,
) -> Result<(), BudgetExceeded> {
    let magnitude = value.unsigned_abs();
    let digits = match verb {
        'b' => format!("{magnitude:b}"),
        'o' | 'O' => format!("{magnitude:o}"),
        'x' => format!("{magnitude:x}"),
        'X' => format!("{magnitude:X}"),
        _ => magnitude.to_string(),
    };
    let prefix = match verb {
        'x' | 'X' if spec.sharp => "0x",
        'o' | 'O' if spec.sharp => "0",
        'b' if spec.sharp => "0b",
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
    let precision = spec.precision.unwrap_or(DEFAULT_PRECISION);
    let digits = precision.min(MAX_FRACTION_DIGITS);
    // Trailing zeros for a precision above `MAX_FRACTION_DIGITS`.
    let mut zeros = 0;
    let body = match verb {
        _ if value.is_nan() => "NaN".to_owned(),
        'f' | 'F' => {
            zeros = precision - digits;
            format!("{magnitude:.digits$}")
        }
        'e' | 'E' => format_exponent(&format!("{magnitude:.digits$e}"), verb),
        _ => match spec.precision {
            None => format_float_short(magnitude),
            Some(_) => format_general(magnitude, digits.max(1), verb),
        },
    };

    let mut text = out.scratch();
    text.push(sign(spec, value.is_sign_negative() && !value.is_nan()).as_bytes())?;
    text.push(body.as_bytes())?;
    text.fill(b'0', zeros)?;
    pad_number(spec, text.as_bytes(), out)
}

/// Formats `%g` with `precision` significant digits, without trailing zeros.
fn format_general(value: f64, precision: usize, verb: char) -> String {
    let scientific = format!("{value:.*e}", precision - 1);
    let (mantissa, power) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let power: i32 = power.parse().unwrap_or(0);

    // As in C, `%g` uses an exponent below 0.0001, or if the integer part has more digits than the precision.
    if power < -4 || power >= precision as i32 {
        return format_exponent(&format!("{}e{power}", trim_fraction(mantissa)), verb);
    }
    let decimals = (precision as i32 - 1 - power).max(0) as usize;
    trim_fraction(&format!("{value:.decimals$}")).to_owned()
}

/// Removes trailing zeros after the decimal point, and the point if nothing follows it.
fn trim_fraction(number: &str) -> &str {
    if number.contains('.') { number.trim_end_matches('0').trim_end_matches('.') } else { number }
}

fn pad(spec: &Spec, text: &[u8], out: &mut BoundedBuffer<'_>) -> Result<(), BudgetExceeded> {
    write_padded(spec, b"", text, out)
}

/// Pads a number: zeros go between its sign and its digits.
fn pad_number(spec: &Spec, text: &[u8], out: &mut BoundedBuffer<'_>) -> Result<(), BudgetExceeded> {
    match text {
        [sign @ (b'-' | b'+' | b' '), digits @ ..] => write_padded(spec, &[*sign], digits, out),
        _ => pad(spec, text, out),
    }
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

    if spec.minus {
        out.push(sign)?;
        out.push(text)?;
        out.fill(b' ', padding)
    } else if spec.zero {
        out.push(sign)?;
        out.fill(b'0', padding)?;
        out.push(text)
    } else {
        out.fill(b' ', padding)?;
        out.push(sign)?;
        out.push(text)
    }
}

/// Counts characters like Go: each invalid UTF-8 byte counts as one.
fn char_count(text: &[u8]) -> usize {
    text.utf8_chunks().map(|c| c.valid().chars().count() + c.invalid().len()).sum()
}
