//! Command-line flags in the syntax of Go's `flag` package: `-x`, `--x`, `-x=v` and `-x v`.

/// An argument that starts with one or two dashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flag<'a> {
    /// The name without dashes. It is empty for `-` and `--`.
    pub name: &'a str,
    /// The text after `=`. Without it, a boolean flag is `true`, and any other takes the next argument.
    pub value: Option<&'a str>,
}

impl<'a> Flag<'a> {
    /// Returns `None` if `argument` is not a flag.
    pub fn parse(argument: &'a str) -> Option<Self> {
        let text = argument.strip_prefix("--").or_else(|| argument.strip_prefix('-'))?;
        Some(match text.split_once('=') {
            Some((name, value)) => Self { name, value: Some(value) },
            None => Self { name: text, value: None },
        })
    }
}

/// Parses a boolean like Go's `strconv.ParseBool`.
pub fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}
