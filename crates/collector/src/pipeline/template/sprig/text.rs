//! Sprig functions for regular expressions, line wrapping and Base32.

use skald_gotext::Parameter::{Int, Text};
use skald_gotext::functions::NativeFn;
use skald_gotext::{Function, Value};
use skald_logql::template::compile_regex_for_haystack;

use super::{list, text};

/// Each entry gives the name, the minimum and maximum argument count, the argument types, and the body.
pub(in super::super) const TEXT: &[Function] = &[
    Function::new("regexMatch", 2, 2, &[Text], |call, a| MATCH(call, a).or(Ok(Value::Bool(false)))),
    Function::new("mustRegexMatch", 2, 2, &[Text], MATCH),
    Function::new("regexFind", 2, 2, &[Text], FIND),
    Function::new("mustRegexFind", 2, 2, &[Text], FIND),
    Function::new("regexFindAll", 3, 3, &[Text, Text, Int], FIND_ALL),
    Function::new("mustRegexFindAll", 3, 3, &[Text, Text, Int], FIND_ALL),
    Function::new("regexSplit", 3, 3, &[Text, Text, Int], SPLIT),
    Function::new("mustRegexSplit", 3, 3, &[Text, Text, Int], SPLIT),
    Function::new("regexQuoteMeta", 1, 1, &[Text], |_, a| {
        let quote = |c: char| r"\.+*?()|[]{}^$".contains(c).then_some('\\').into_iter().chain([c]);
        text(a.text(0).chars().flat_map(quote).collect::<String>())
    }),
    Function::new("wrap", 2, 2, &[Int, Text], |_, a| text(wrap(a.text(1), a.int(0), false).join("\n"))),
    Function::new("wrapWith", 3, 3, &[Int, Text], |call, a| {
        let lines = wrap(a.text(2), a.int(0), true);
        call.charge_bytes(lines.len().saturating_mul(a.text(1).len()))?;
        text(lines.join(a.text(1)))
    }),
    Function::new("b32enc", 1, 1, &[Text], |_, a| {
        let mut out = String::new();
        for chunk in a.bytes(0).chunks(5) {
            let bits = (0..5).fold(0, |bits, index| bits << 8 | u64::from(*chunk.get(index).unwrap_or(&0)));
            let digit = |index: usize| char::from(BASE32[(bits >> (35 - 5 * index)) as usize & 31]);
            out.extend((0..8).map(|index| if 5 * index < 8 * chunk.len() { digit(index) } else { '=' }));
        }
        text(out)
    }),
    // As in Sprig, invalid input yields the error message as the result.
    Function::new("b32dec", 1, 1, &[Text], |_, a| {
        let mut out = vec![];
        let mut bits = 0usize;
        let mut count = 0;
        for (index, byte) in a.text(0).trim_end_matches('=').bytes().enumerate() {
            let Some(digit) = memchr::memchr(byte, BASE32) else {
                return text(format!("illegal base32 data at input byte {index}"));
            };
            (bits, count) = (bits << 5 | digit, count + 5);
            if count >= 8 {
                count -= 8;
                out.push((bits >> count) as u8);
            }
        }
        Ok(Value::bytes(out))
    }),
];

/// The alphabet of RFC 4648.
const BASE32: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";

const MATCH: NativeFn =
    |call, a| Ok(Value::Bool(compile_regex_for_haystack(call, a.text(0), a.bytes(1))?.is_match(a.bytes(1))));

const FIND: NativeFn = |call, a| {
    let found = compile_regex_for_haystack(call, a.text(0), a.bytes(1))?.engine().find(a.bytes(1));
    Ok(Value::bytes(found.map_or(vec![], |found| a.bytes(1)[found.range()].to_vec())))
};

/// `regexFindAll PATTERN TEXT COUNT`. A negative count is unlimited.
const FIND_ALL: NativeFn = |call, a| {
    let regex = compile_regex_for_haystack(call, a.text(0), a.bytes(1))?;
    let matches = regex.engine().find_iter(a.bytes(1)).take(usize::try_from(a.int(2)).unwrap_or(usize::MAX));
    list(call, matches.map(|found| Value::bytes(a.bytes(1)[found.range()].to_vec())))
};

/// `regexSplit PATTERN TEXT COUNT`. As in Go, an empty match at either end of the text does not split it.
const SPLIT: NativeFn = |call, a| {
    let input = a.bytes(1);
    let count = usize::try_from(a.int(2)).unwrap_or(usize::MAX);
    let regex = compile_regex_for_haystack(call, a.text(0), input)?;
    let separators =
        regex.engine().find_iter(input).filter(|found| found.end() > 0 && found.start() < input.len());
    let mut parts = vec![];
    let mut start = 0;
    for separator in separators.take(count.saturating_sub(1)) {
        parts.push(&input[start..separator.start()]);
        start = separator.end();
    }
    parts.push(&input[start..]);
    list(call, parts.into_iter().take(count).map(|part| Value::bytes(part.to_vec())))
};

/// Breaks `input` at spaces into lines of at most `width` bytes. A longer word is cut if `cut_words` is set.
fn wrap(input: &str, width: i64, cut_words: bool) -> Vec<&str> {
    let width = usize::try_from(width).unwrap_or(0).max(1);
    let mut rest = input;
    let mut lines = vec![];
    while rest.len() > width {
        if let Some(after) = rest.strip_prefix(' ') {
            rest = after;
            continue;
        }
        let end = memchr::memrchr(b' ', &rest.as_bytes()[..=width]).or_else(|| {
            if cut_words {
                (width..rest.len()).find(|end| rest.is_char_boundary(*end))
            } else {
                rest.find(' ')
            }
        });
        let Some(end) = end else { break };
        lines.push(&rest[..end]);
        rest = rest[end..].strip_prefix(' ').unwrap_or(&rest[end..]);
    }
    lines.push(rest);
    lines
}
