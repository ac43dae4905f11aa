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
/// See [`Function::new`] for the columns of the table.
pub const STRINGS: &[Function] = &[
    Function::new("ToLower", 1, 1, &[Text], |_, a| Ok(lower(a.bytes(0)))),
    Function::new("ToUpper", 1, 1, &[Text], |_, a| Ok(upper(a.bytes(0)))),
    Function::new("Replace", 4, 4, &[Text, Text, Text, Int], |call, a| {
        let limit = usize::try_from(a.int(3)).unwrap_or(usize::MAX);
        let mut out = call.buffer();
        replace(a.text(0), a.text(1), a.text(2), limit, &mut out)?;
        Ok(out.into())
    }),
    Function::new("Trim", 2, 2, &[Text], |_, a| Ok(trim(a.text(0), a.text(1), true, true))),
    Function::new("TrimLeft", 2, 2, &[Text], |_, a| Ok(trim(a.text(0), a.text(1), true, false))),
    Function::new("TrimRight", 2, 2, &[Text], |_, a| Ok(trim(a.text(0), a.text(1), false, true))),
    Function::new("TrimPrefix", 2, 2, &[Text], |_, a| {
        Ok(Value::text(a.text(0).strip_prefix(a.text(1)).unwrap_or(a.text(0)).to_owned()))
    }),
    Function::new("TrimSuffix", 2, 2, &[Text], |_, a| {
        Ok(Value::text(a.text(0).strip_suffix(a.text(1)).unwrap_or(a.text(0)).to_owned()))
    }),
    Function::new("TrimSpace", 1, 1, &[Text], |_, a| Ok(Value::text(a.text(0).trim().to_owned()))),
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

/// Cutsets up to this size are searched linearly. Longer ones use binary search, to avoid quadratic run time.
const MAX_LINEAR_CUTSET_BYTES: usize = 32;

/// Trims the characters in `cutset` from the selected ends of `text`.
pub(super) fn trim<'a>(text: &str, cutset: &str, left: bool, right: bool) -> Value<'a> {
    let mut sorted: Vec<char> = vec![];
    if cutset.len() > MAX_LINEAR_CUTSET_BYTES {
        sorted.extend(cutset.chars());
        sorted.sort_unstable();
    }
    let in_cutset =
        |c: char| if sorted.is_empty() { cutset.contains(c) } else { sorted.binary_search(&c).is_ok() };
    let text = if left { text.trim_start_matches(in_cutset) } else { text };
    let text = if right { text.trim_end_matches(in_cutset) } else { text };
    Value::text(text.to_owned())
}
