//! Numbers in templates: literals, conversions and decimal arithmetic.

use skald_literals::units;

use crate::error::TemplateError;
use crate::value::Value;

/// Below this magnitude, about 2^53, a float represents every integer exactly.
const MAX_EXACT_INTEGER: f64 = 9e15;

/// A numeric literal.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Number {
    Int(i64),
    Float(f64),
}

impl Number {
    /// Parses a Go numeric literal. A literal with a decimal point or an exponent is a float.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        if let Some(int) = units::parse_go_int(text) {
            return Some(Number::Int(int));
        }
        let float = units::parse_go_float(&text.replace('_', "")).ok()?;

        // An integral value stays an integer if it is hexadecimal or has no point or exponent.
        let is_hexadecimal = text.to_ascii_lowercase().starts_with("0x");
        let has_int_syntax = is_hexadecimal || !text.contains(['.', 'e', 'E', 'p', 'P']);
        let is_int = has_int_syntax && float.fract() == 0.0 && float.abs() < MAX_EXACT_INTEGER;
        Some(if is_int { Number::Int(float as i64) } else { Number::Float(float) })
    }
}

/// Converts a value like Sprig's `int`. Non-numeric values become 0.
pub(crate) fn to_int(value: &Value<'_>) -> i64 {
    match value {
        Value::Int(i) => *i,
        Value::Float(f) => *f as i64,
        Value::Bool(b) => i64::from(*b),
        Value::Text(t) => {
            let text = trim_zero_decimal(t.as_str());
            units::parse_go_int(text).unwrap_or(0)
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

/// The operation of `addf`, `subf`, `mulf` or `divf`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operator {
    Add,
    Subtract,
    Multiply,
    Divide,
}

/// Folds `operands` with `operator`. Uses decimal arithmetic, so that `0.1 + 0.2` is `0.3`, and falls back to
/// floating point on overflow.
pub(crate) fn decimal_operation<'a>(
    operator: Operator,
    operands: &[Value<'_>],
) -> Result<Value<'a>, TemplateError> {
    let mut operands = operands.iter().map(to_float);
    let mut total = operands.next().unwrap_or(0.0);
    for operand in operands {
        if operator == Operator::Divide && operand == 0.0 {
            return Err(TemplateError::new("decimal division by 0"));
        }
        total =
            operator.apply_decimal(total, operand).unwrap_or_else(|| operator.apply_float(total, operand));
    }
    Ok(Value::Float(total))
}

impl Operator {
    /// Returns `None` if an operand or the result does not fit in a [`Decimal`].
    fn apply_decimal(self, left: f64, right: f64) -> Option<f64> {
        let left = Decimal::new(left)?;
        let right = Decimal::new(right)?;
        let scale = left.scale.max(right.scale);
        let left_digits = left.rescale(scale)?;
        let right_digits = right.rescale(scale)?;

        let result = match self {
            Self::Add => Decimal { digits: left_digits.checked_add(right_digits)?, scale },
            Self::Subtract => Decimal { digits: left_digits.checked_sub(right_digits)?, scale },
            Self::Multiply => {
                Decimal { digits: left.digits.checked_mul(right.digits)?, scale: left.scale + right.scale }
            }
            Self::Divide => Decimal::from_ratio(left_digits, right_digits)?,
        };
        Some(result.to_float())
    }

    fn apply_float(self, left: f64, right: f64) -> f64 {
        match self {
            Self::Add => left + right,
            Self::Subtract => left - right,
            Self::Multiply => left * right,
            Self::Divide => left / right,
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

    /// Divides to [`DIVISION_SCALE`] places, rounding half away from zero.
    fn from_ratio(dividend: i128, divisor: i128) -> Option<Self> {
        let dividend = dividend.checked_mul(10i128.pow(DIVISION_SCALE))?;
        let mut digits = dividend.checked_div(divisor)?;
        let remainder = dividend % divisor;
        if remainder.unsigned_abs() * 2 >= divisor.unsigned_abs() {
            digits += dividend.signum() * divisor.signum();
        }
        Some(Self { digits, scale: DIVISION_SCALE })
    }

    /// Returns the digits at a larger `scale`.
    fn rescale(self, scale: u32) -> Option<i128> {
        let factor = 10i128.checked_pow(scale.checked_sub(self.scale)?)?;
        self.digits.checked_mul(factor)
    }

    fn to_float(self) -> f64 {
        format!("{}e-{}", self.digits, self.scale).parse().unwrap_or(f64::NAN)
    }
}
