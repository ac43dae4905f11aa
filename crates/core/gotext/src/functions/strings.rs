//! Template functions from Go's `strings` package, with Go's names and the input string as the first
//! argument.
//!
//! They predate Sprig support in Loki and Promtail, which still accept them.

use super::Parameter::{Int, Text};
use super::{BoundedBuffer, Function};
use crate::budget::BudgetExceeded;
use crate::value::Value;

/// `ToLower`, `ToUpper`, `Replace` and the `Trim` family.
///
/// Each row has the name, the minimum and maximum argument count, the parameter types (the last one repeats) and the
/// implementation.
pub const STRINGS: &[Function] = &[
    Function::new("ToLower", 1, 1, &[Text], |_, args| Ok(lower(args.bytes(0)))),
    Function::new("ToUpper", 1, 1, &[Text], |_, args| Ok(upper(args.bytes(0)))),
    Function::new("Replace", 4, 4, &[Text, Text, Text, Int], |call, args| {
        // As in Go, a negative count replaces all occurrences.
        let limit = usize::try_from(args.int(3)).unwrap_or(usize::MAX);
        call.write(|out| replace(args.text(0), args.text(1), args.text(2), limit, out))
    }),
    Function::new("Trim", 2, 2, &[Text], |_, args| Ok(trim(args.text(0), args.text(1), Ends::Both))),
    Function::new("TrimLeft", 2, 2, &[Text], |_, args| Ok(trim(args.text(0), args.text(1), Ends::Left))),
    Function::new("TrimRight", 2, 2, &[Text], |_, args| Ok(trim(args.text(0), args.text(1), Ends::Right))),
    Function::new("TrimPrefix", 2, 2, &[Text], |_, args| Ok(trim_prefix(args.text(0), args.text(1)))),
    Function::new("TrimSuffix", 2, 2, &[Text], |_, args| Ok(trim_suffix(args.text(0), args.text(1)))),
    Function::new("TrimSpace", 1, 1, &[Text], |_, args| Ok(Value::text(args.text(0).trim().to_owned()))),
];

/// Converts `text` to lower case. Invalid UTF-8 becomes U+FFFD, as in Go.
pub(super) fn lower<'a>(text: &[u8]) -> Value<'a> {
    Value::text(String::from_utf8_lossy(text).to_lowercase())
}

/// Converts `text` to upper case; see [`lower`].
pub(super) fn upper<'a>(text: &[u8]) -> Value<'a> {
    Value::text(String::from_utf8_lossy(text).to_uppercase())
}

/// Writes `text` with the first `limit` occurrences of `from` replaced by `to`.
pub(super) fn replace(
    text: &str,
    from: &str,
    to: &str,
    limit: usize,
    out: &mut BoundedBuffer<'_>,
) -> Result<(), BudgetExceeded> {
    let mut written = 0;
    for (offset, found) in text.match_indices(from).take(limit) {
        out.push(&text.as_bytes()[written..offset])?;
        out.push(to.as_bytes())?;
        written = offset + found.len();
    }
    out.push(&text.as_bytes()[written..])
}

pub(super) fn trim_prefix<'a>(text: &str, prefix: &str) -> Value<'a> {
    Value::text(text.trim_prefix(prefix).to_owned())
}

pub(super) fn trim_suffix<'a>(text: &str, suffix: &str) -> Value<'a> {
    Value::text(text.trim_suffix(suffix).to_owned())
}

/// The ends of a string to trim.
#[derive(Clone, Copy)]
pub(super) enum Ends {
    Left,
    Right,
    Both,
}

/// Trims the characters in `cutset` from the selected ends of `text`.
pub(super) fn trim<'a>(text: &str, cutset: &str, ends: Ends) -> Value<'a> {
    let cutset = Cutset::new(cutset);
    let trimmed = match ends {
        Ends::Left => text.trim_start_matches(|c| cutset.contains(c)),
        Ends::Right => text.trim_end_matches(|c| cutset.contains(c)),
        Ends::Both => text.trim_matches(|c| cutset.contains(c)),
    };
    Value::text(trimmed.to_owned())
}

/// The characters to trim. A long set uses binary search, to avoid quadratic run time.
enum Cutset<'s> {
    Short(&'s str),
    Sorted(Vec<char>),
}

impl<'s> Cutset<'s> {
    const MAX_SHORT_BYTES: usize = 32;

    fn new(chars: &'s str) -> Self {
        if chars.len() <= Self::MAX_SHORT_BYTES {
            return Self::Short(chars);
        }
        let mut sorted: Vec<char> = chars.chars().collect();
        sorted.sort_unstable();
        Self::Sorted(sorted)
    }

    #[inline]
    fn contains(&self, c: char) -> bool {
        match self {
            Self::Short(chars) => chars.contains(c),
            Self::Sorted(chars) => chars.binary_search(&c).is_ok(),
        }
    }
}
