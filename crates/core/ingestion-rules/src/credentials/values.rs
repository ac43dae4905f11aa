//! Tells secrets from words, names and placeholders.

/// How much of a value is inspected to decide whether it is a secret.
pub(super) const MAX_INSPECTED_BYTES: usize = 256;
/// A shorter value cannot be told from a name.
const MIN_RANDOM_BYTES: usize = 16;
const UUID_BYTES: usize = 36;
/// A 64-bit pointer in hexadecimal, with its prefix.
const MAX_ADDRESS_BYTES: usize = 18;

/// Values that say that there is no secret, or that it was removed.
const PLACEHOLDERS: [&str; 8] =
    ["none", "null", "true", "false", "undefined", "redacted", "hidden", "masked"];

/// Returns the longest prefix of `text` whose bytes satisfy `is_part`.
pub(super) fn run(text: &[u8], is_part: impl Fn(u8) -> bool) -> &[u8] {
    &text[..text.iter().position(|byte| !is_part(*byte)).unwrap_or(text.len())]
}

/// Like [`run`], but at most [`MAX_INSPECTED_BYTES`] long.
pub(super) fn short_run(text: &[u8], is_part: impl Fn(u8) -> bool) -> &[u8] {
    run(&text[..text.len().min(MAX_INSPECTED_BYTES)], is_part)
}

/// Returns `true` for what a generator of keys produces: hexadecimal digits, Base64 or a UUID.
pub(super) fn is_random(value: &[u8]) -> bool {
    let has = |text: &[u8], class: fn(&u8) -> bool| text.iter().any(class);
    let is_path = value.starts_with(b"/") && !has(value, u8::is_ascii_uppercase);
    let is_address = value.starts_with(b"0x") && value.len() <= MAX_ADDRESS_BYTES;
    if value.len() < MIN_RANDOM_BYTES || is_path || is_address || is_class_name(value) {
        return false;
    }

    let is_uuid =
        value.len() == UUID_BYTES && value.iter().all(|byte| byte.is_ascii_hexdigit() || *byte == b'-');
    let has_mixed_part = value.split(|byte| !byte.is_ascii_alphanumeric()).any(|part| {
        // A number with a unit has one word start.
        part.len() >= MIN_RANDOM_BYTES && has(part, u8::is_ascii_digit) && word_starts(part) > 1
    });
    // Nearly every second byte of Base64 starts a new word, and about every sixth of a name in camel case.
    let bytes_per_word = if has(value, u8::is_ascii_digit) { 5 } else { 4 };
    let has_short_words =
        has(value, u8::is_ascii_uppercase) && word_starts(value) * bytes_per_word >= value.len();
    is_uuid || has_mixed_part || has_short_words
}

/// Returns `true` for a name such as `Qwen2TokenizerFast`.
fn is_class_name(value: &[u8]) -> bool {
    let lowercase = value.iter().filter(|byte| byte.is_ascii_lowercase()).count();
    value.first().is_some_and(u8::is_ascii_uppercase)
        && lowercase * 5 >= value.len() * 3
        && word_starts(value) * 4 < value.len()
}

/// Counts the changes between digits and letters, and from lowercase to uppercase.
fn word_starts(value: &[u8]) -> usize {
    let starts_word = |[before, byte]: &&[u8; 2]| {
        (before.is_ascii_lowercase() && byte.is_ascii_uppercase())
            || (before.is_ascii_digit() && byte.is_ascii_alphabetic())
            || (before.is_ascii_alphabetic() && byte.is_ascii_digit())
    };
    value.array_windows().filter(starts_word).count()
}

/// Returns `true` for a word of a sentence, or the name of a variable or an exception.
pub(super) fn is_word(value: &[u8]) -> bool {
    value.iter().all(|byte| byte.is_ascii_alphabetic() || b"_-.:".contains(byte))
        && word_starts(value) * 4 < value.len()
}

/// Returns `true` for a value that stands for a secret, such as `***`, `<password>` or `${PASSWORD}`.
pub(super) fn is_placeholder(value: &[u8]) -> bool {
    let is_variable = |name: &[u8]| name.iter().all(|byte| byte.is_ascii_uppercase() || *byte == b'_');
    match value {
        [] | [b'<', .., b'>'] | [b'[', .., b']'] | [b'{', .., b'}'] | [b'{', b'{', ..] => true,
        [b'$', b'{' | b'(', ..] | [b'%', b'(', ..] | [b'%', b's'] | [b'*', b'*', ..] => true,
        [b'$', name @ ..] => is_variable(name),
        _ => {
            value.iter().all(|byte| b"xX*.".contains(byte))
                || PLACEHOLDERS.iter().any(|word| value.eq_ignore_ascii_case(word.as_bytes()))
        }
    }
}

/// Returns `true` if a word can start after `before`. An escape, such as `\n`, `%20` or a color, ends in a letter or digit.
pub(super) fn ends_word(before: &[u8]) -> bool {
    match before {
        [.., b'\\', _] | [.., b'%', _, _] | [.., b'\\', b'u', _, _, _, _] => true,
        [.., b'[' | b';', b'0'..=b'9', b'm'] | [.., b'[' | b';', b'0'..=b'9', b'0'..=b'9', b'm'] => true,
        [.., last] => !last.is_ascii_alphanumeric(),
        [] => true,
    }
}
