//! Sprig functions for regular expressions, line wrapping and Base32.

use skald_gotext::Parameter::{Int, Text};
use skald_gotext::functions::NativeFn;
use skald_gotext::{Function, Value};
use skald_logql::template::compile_regex_for_haystack;

use super::{list, text};

/// Each entry gives the name, the minimum and maximum argument count, the argument types, and the body.
pub(in super::super) const TEXT: &[Function] = &[
    Function::new("regexMatch", 2, 2, &[Text], |call, args| MATCH(call, args).or(Ok(Value::Bool(false)))),
    Function::new("mustRegexMatch", 2, 2, &[Text], MATCH),
    Function::new("regexFind", 2, 2, &[Text], FIND),
    Function::new("mustRegexFind", 2, 2, &[Text], FIND),
    Function::new("regexFindAll", 3, 3, &[Text, Text, Int], FIND_ALL),
    Function::new("mustRegexFindAll", 3, 3, &[Text, Text, Int], FIND_ALL),
    Function::new("regexSplit", 3, 3, &[Text, Text, Int], SPLIT),
    Function::new("mustRegexSplit", 3, 3, &[Text, Text, Int], SPLIT),
    Function::new("regexQuoteMeta", 1, 1, &[Text], |_, args| {
        let mut quoted = String::new();
        for character in args.text(0).chars() {
            if r"\.+*?()|[]{}^$".contains(character) {
                quoted.push('\\');
            }
            quoted.push(character);
        }
        text(quoted)
    }),
    Function::new("wrap", 2, 2, &[Int, Text], |_, args| {
        text(wrap(args.text(1), args.int(0), LongWords::Keep).join("\n"))
    }),
    Function::new("wrapWith", 3, 3, &[Int, Text], |call, args| {
        let lines = wrap(args.text(2), args.int(0), LongWords::Cut);
        call.charge_bytes(lines.len().saturating_mul(args.text(1).len()))?;
        text(lines.join(args.text(1)))
    }),
    Function::new("b32enc", 1, 1, &[Text], |_, args| text(encode_base32(args.bytes(0)))),
    Function::new("b32dec", 1, 1, &[Text], |_, args| Ok(decode_base32(args.text(0)))),
];

/// The alphabet of RFC 4648.
const BASE32: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";

const MATCH: NativeFn = |call, args| {
    let input = args.bytes(1);
    let regex = compile_regex_for_haystack(call, args.text(0), input)?;
    Ok(Value::Bool(regex.is_match(input)))
};

const FIND: NativeFn = |call, args| {
    let input = args.bytes(1);
    let regex = compile_regex_for_haystack(call, args.text(0), input)?;
    let range = regex.engine().find(input).map_or(0..0, |found| found.range());
    Ok(Value::bytes(input[range].to_vec()))
};

/// `regexFindAll PATTERN TEXT COUNT`. A negative count is unlimited.
const FIND_ALL: NativeFn = |call, args| {
    let input = args.bytes(1);
    let count = usize::try_from(args.int(2)).unwrap_or(usize::MAX);
    let regex = compile_regex_for_haystack(call, args.text(0), input)?;

    let matches = regex.engine().find_iter(input).take(count);
    list(call, matches.map(|found| Value::bytes(input[found.range()].to_vec())))
};

/// `regexSplit PATTERN TEXT COUNT`. As in Go, an empty match at either end of the text does not split it.
const SPLIT: NativeFn = |call, args| {
    let input = args.bytes(1);
    let count = usize::try_from(args.int(2)).unwrap_or(usize::MAX);
    let regex = compile_regex_for_haystack(call, args.text(0), input)?;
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

/// Encodes each group of five bytes as eight digits of five bits.
fn encode_base32(bytes: &[u8]) -> String {
    let mut out = String::new();
    for group in bytes.chunks(5) {
        let mut padded = [0; 8];
        padded[..group.len()].copy_from_slice(group);
        let mut bits = u64::from_be_bytes(padded);

        let digits = (8 * group.len()).div_ceil(5);
        for _ in 0..digits {
            out.push(char::from(BASE32[(bits >> (u64::BITS - 5)) as usize]));
            bits <<= 5;
        }
        out.extend(std::iter::repeat_n('=', 8 - digits));
    }
    out
}

/// As in Sprig, invalid input yields the error message as the result.
fn decode_base32<'a>(input: &str) -> Value<'a> {
    let mut out = vec![];
    let mut bits = 0usize;
    let mut bit_count = 0;
    for (index, byte) in input.trim_end_matches('=').bytes().enumerate() {
        let Some(digit) = memchr::memchr(byte, BASE32) else {
            return Value::text(format!("illegal base32 data at input byte {index}"));
        };

        bits = bits << 5 | digit;
        bit_count += 5;
        if bit_count >= 8 {
            bit_count -= 8;
            out.push((bits >> bit_count) as u8);
        }
    }
    Value::bytes(out)
}

/// What [`wrap`] does with a word that exceeds the width.
#[derive(Clone, Copy)]
enum LongWords {
    Keep,
    Cut,
}

/// Breaks `input` at spaces into lines of at most `width` bytes.
fn wrap(input: &str, width: i64, long_words: LongWords) -> Vec<&str> {
    let width = usize::try_from(width).unwrap_or(0).max(1);
    let mut rest = input;
    let mut lines = vec![];

    while rest.len() > width {
        if let Some(after) = rest.strip_prefix(' ') {
            rest = after;
            continue;
        }

        let end = memchr::memrchr(b' ', &rest.as_bytes()[..=width]).or_else(|| match long_words {
            LongWords::Keep => rest.find(' '),
            LongWords::Cut => (width..rest.len()).find(|end| rest.is_char_boundary(*end)),
        });
        let Some(end) = end else { break };
        lines.push(&rest[..end]);
        rest = rest[end..].trim_prefix(' ');
    }
    lines.push(rest);
    lines
}
