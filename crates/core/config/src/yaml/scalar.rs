//! Type resolution for plain (unquoted) scalars.

/// The rules that decide the type of a plain scalar when the value being deserialized accepts any type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Schema {
    /// A scalar is a number or a boolean only if JSON spells that value in the same way. `1.10`, `1e3`, `010` and `True` are
    /// strings, so that a name or a password keeps its text.
    Core,
    /// `1.10`, `1e3`, `0x1F` and `True` lose their spelling, as in the server's configuration up to version 0.4. It tells
    /// where that version has stored its data.
    Lossy,
    /// Every scalar is a string, also an empty one and `null`.
    Text,
}

impl Schema {
    /// Resolves `text` as YAML 1.1, and turns the spellings that this schema keeps back into strings.
    pub(super) fn resolve(self, text: &str) -> Scalar {
        let scalar = Scalar::resolve(text);
        let is_typed = match self {
            Self::Core => scalar.is_spelled(text),
            Self::Lossy => scalar.is_unambiguous(text),
            Self::Text => false,
        };
        if is_typed { scalar } else { Scalar::String }
    }
}

/// The resolved type and value of a plain scalar.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Scalar {
    Null,
    Bool(bool),
    Int(i64),
    Float(f64),
    String,
}

impl Scalar {
    /// Resolves a plain scalar by the rules of YAML 1.1.
    pub(super) fn resolve(text: &str) -> Self {
        match text {
            "" | "~" | "null" | "Null" | "NULL" => Self::Null,
            "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => {
                Self::Bool(true)
            }
            "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => {
                Self::Bool(false)
            }
            ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => Self::Float(f64::INFINITY),
            "-.inf" | "-.Inf" | "-.INF" => Self::Float(f64::NEG_INFINITY),
            ".nan" | ".NaN" | ".NAN" => Self::Float(f64::NAN),
            _ => Self::parse_number(text).unwrap_or(Self::String),
        }
    }

    /// Returns `true` if converting the value to JSON and back to text yields `text`.
    fn is_spelled(self, text: &str) -> bool {
        match self {
            Self::Null | Self::String => true,
            Self::Bool(value) => value.to_string() == text,
            Self::Int(value) => value.to_string() == text,
            Self::Float(value) => {
                serde_json::Number::from_f64(value).is_some_and(|json| json.to_string() == text)
            }
        }
    }

    /// Returns `true` if YAML 1.2 reads `text` as the same value, and JSON can hold it.
    fn is_unambiguous(self, text: &str) -> bool {
        let is_legacy_number = text.contains('_') || matches!(text.as_bytes(), [b'0', b'0'..=b'9', ..]);
        match self {
            Self::Null | Self::String => true,
            Self::Bool(value) => text.eq_ignore_ascii_case(&value.to_string()),
            Self::Int(_) => !is_legacy_number,
            Self::Float(value) => !is_legacy_number && value.is_finite() && text.contains(['.', 'e', 'E']),
        }
    }

    fn parse_number(text: &str) -> Option<Self> {
        if !text.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '.')) {
            return None;
        }

        let number = text.replace('_', "");
        match skald_literals::units::parse_go_int(&number) {
            Some(integer) => Some(Self::Int(integer)),
            None => parse_float(&number).map(Self::Float),
        }
    }
}

fn parse_float(text: &str) -> Option<f64> {
    // Rust would also accept `-inf` and `+nan`.
    let is_numeric = text.chars().all(|c| c.is_ascii_digit() || matches!(c, '+' | '-' | '.' | 'e' | 'E'));
    if !is_numeric {
        return None;
    }
    text.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolves_yaml_1_1_types() {
        for (text, expected) in [
            ("~", Scalar::Null),
            ("n", Scalar::Bool(false)),
            ("0x1f", Scalar::Int(31)),
            ("010", Scalar::Int(8)),
            ("-1_000", Scalar::Int(-1000)),
            ("0", Scalar::Int(0)),
            ("1e3", Scalar::Float(1000.0)),
            (".5", Scalar::Float(0.5)),
            ("089", Scalar::Float(89.0)),
            ("12:30:45", Scalar::String),
            ("2024-01-01", Scalar::String),
            ("-", Scalar::String),
            ("1s", Scalar::String),
            ("é", Scalar::String),
        ] {
            assert_eq!(Scalar::resolve(text), expected, "{text}");
        }
    }
}
