//! Numbers in templates: literals, conversions and decimal arithmetic.

use crate::error::TemplateError;
use crate::units;
use crate::value::Value;

/// A numeric literal.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Number {
    Int(i64),
    Float(f64),
}

impl Number {
    /// Parses a Go numeric literal. A literal with a decimal point or an exponent is a float.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        if let Some(int) = parse_int_any_base(text) {
            return Some(Number::Int(int));
        }
        let float = units::parse_go_float(&text.replace('_', "")).ok()?;
        // An integral value stays an integer if it is hexadecimal or has no point or exponent. Below 9e15
        // (about 2^53) the conversion is exact.
        let hexadecimal = text.to_ascii_lowercase().starts_with("0x");
        let is_int = (hexadecimal || !text.contains(['.', 'e', 'E', 'p', 'P']))
            && float.fract() == 0.0
            && float.abs() < 9e15;
        Some(if is_int { Number::Int(float as i64) } else { Number::Float(float) })
    }
}

/// Parses an integer with an optional base prefix (`0x`, `0b`, `0o`, `0`), like Go's `ParseInt` with base 0.
pub(crate) fn parse_int_any_base(text: &str) -> Option<i64> {
    let (negative, digits) = match text.as_bytes().first()? {
        b'-' => (true, &text[1..]),
        b'+' => (false, &text[1..]),
        _ => (false, text),
    };
    let lower = digits.to_ascii_lowercase();
    let (base, body) = if let Some(b) = lower.strip_prefix("0x") {
        (16, b)
    } else if let Some(b) = lower.strip_prefix("0b") {
        (2, b)
    } else if let Some(b) = lower.strip_prefix("0o") {
        (8, b)
    } else if lower.len() > 1 && lower.starts_with('0') {
        (8, &lower[1..])
    } else {
        (10, &lower[..])
    };
    if body.is_empty() || body.starts_with(['+', '-']) {
        return None;
    }
    let value = i128::from_str_radix(&body.replace('_', ""), base).ok()?;
    i64::try_from(if negative { -value } else { value }).ok()
}

/// Converts a value like Sprig's `int`. Non-numeric values become 0.
pub(crate) fn to_int(value: &Value<'_>) -> i64 {
    match value {
        Value::Int(i) => *i,
        Value::Float(f) => *f as i64,
        Value::Bool(b) => i64::from(*b),
        Value::Text(t) => {
            let text = trim_zero_decimal(t.as_str());
            parse_int_any_base(text).unwrap_or(0)
        }
        Value::Nil | Value::Time(_) | Value::Named(_) | Value::List(_) | Value::Map(_) | Value::Record(_) => {
            0
        }
    }
}

/// Strips an all-zero fraction: `12.00` becomes `12`.
fn trim_zero_decimal(text: &str) -> &str {
    match text.split_once('.') {
        Some((whole, fraction)) if !fraction.is_empty() && fraction.bytes().all(|b| b == b'0') => whole,
        _ => text,
    }
}

/// Converts a value like Sprig's `float64`. Non-numeric values become 0.
pub(crate) fn to_float(value: &Value<'_>) -> f64 {
    match value {
        Value::Int(i) => *i as f64,
        Value::Float(f) => *f,
        Value::Bool(b) => f64::from(u8::from(*b)),
        Value::Text(t) => units::parse_go_float(t.as_str()).unwrap_or(0.0),
        Value::Nil | Value::Time(_) | Value::Named(_) | Value::List(_) | Value::Map(_) | Value::Record(_) => {
            0.0
        }
    }
}

/// A decimal: `digits / 10^scale`.
#[derive(Clone, Copy, Debug)]
struct Decimal {
    digits: i128,
    scale: u32,
}

/// Number of decimal places in a quotient.
const DIVISION_SCALE: u32 = 16;

impl Decimal {
    /// Returns the shortest decimal that round-trips to `value`, or `None` if it is not finite or overflows.
    fn new(value: f64) -> Option<Self> {
        if !value.is_finite() {
            return None;
        }
        let text = format!("{value}");
        let (whole, fraction) = text.split_once('.').unwrap_or((&text, ""));
        Some(Self { digits: format!("{whole}{fraction}").parse().ok()?, scale: fraction.len() as u32 })
    }

    fn rescale(self, scale: u32) -> Option<i128> {
        self.digits.checked_mul(10i128.checked_pow(scale.checked_sub(self.scale)?)?)
    }

    fn to_float(self) -> f64 {
        format!("{}e-{}", self.digits, self.scale).parse().unwrap_or(f64::NAN)
    }

    fn apply(self, operator: char, other: Self) -> Option<Self> {
        let scale = self.scale.max(other.scale);
        let a = self.rescale(scale)?;
        let b = other.rescale(scale)?;
        Some(match operator {
            '+' => Self { digits: a.checked_add(b)?, scale },
            '-' => Self { digits: a.checked_sub(b)?, scale },
            '*' => Self { digits: self.digits.checked_mul(other.digits)?, scale: self.scale + other.scale },
            _ => {
                // Division, rounded half away from zero.
                let a = a.checked_mul(10i128.pow(DIVISION_SCALE))?;
                let b = b;
                let quotient = a.checked_div(b)?;
                let remainder = a % b;
                let round_up = remainder.unsigned_abs() * 2 >= b.unsigned_abs();
                let sign = if (a < 0) == (b < 0) { 1 } else { -1 };
                Self { digits: quotient + if round_up { sign } else { 0 }, scale: DIVISION_SCALE }
            }
        })
    }
}

/// Implements `addf`, `subf`, `mulf` and `divf`. Uses decimal arithmetic, so that `0.1 + 0.2` is `0.3`, and
/// falls back to floating point on overflow.
pub(crate) fn decimal_operation(operator: char, values: &[f64]) -> Result<f64, TemplateError> {
    let mut values = values.iter().copied();
    let Some(first) = values.next() else { return Ok(0.0) };
    let mut total = first;
    for value in values {
        if operator == '/' && value == 0.0 {
            return Err(TemplateError::new("decimal division by 0"));
        }
        let exact = Decimal::new(total).zip(Decimal::new(value)).and_then(|(a, b)| a.apply(operator, b));
        total = match exact {
            Some(d) => d.to_float(),
            None => match operator {
                '+' => total + value,
                '-' => total - value,
                '*' => total * value,
                _ => total / value,
            },
        };
    }
    Ok(total)
}
