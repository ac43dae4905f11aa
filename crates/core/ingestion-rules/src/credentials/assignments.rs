//! Credentials that are known by their name, in the notations that logs have:
//!
//! ```text
//! API_KEY=…    api_key: …    "apiKey": "…"    \"apiKey\":\"…\"    ('API_KEY', '…')    --api-key …    ?api_key=…
//! {Name:API_KEY,Value:…}    (fs.s3a.secret.key,…)    Uid=ada;Pwd=…;
//! ```
//!
//! A name alone says little, because `token` and `key` are everyday words in machine learning. So the name decides
//! what the value must look like.

use std::ops::Range;

use memchr::memmem;

use super::values::{MAX_INSPECTED_BYTES, is_placeholder, is_random, is_word, run, short_run};

/// Only this many bytes at the end of a name count.
const MAX_NAME_BYTES: usize = 64;
/// The most bytes that follow an anchor in a name, as `ord` follows `assw`.
const MAX_NAME_SUFFIX_BYTES: usize = 3;
/// The backslashes before a quote in a string that has been quoted three more times.
const MAX_QUOTE_ESCAPES: usize = 7;
const MIN_PASSWORD_BYTES: usize = 4;
const MIN_HEADER_VALUE_BYTES: usize = 8;

/// The ends of the names of secrets that people choose.
const PASSWORD_NAMES: [&str; 8] =
    ["dbpass", "pwd", "password", "passwd", "passphrase", "secretkey", "secretaccesskey", "clientsecret"];
/// The words before `token` that make it a position or an ID.
const PUBLIC_TOKENS: [&str; 12] = [
    "next",
    "page",
    "pagination",
    "continue",
    "continuation",
    "resume",
    "sync",
    "idempotency",
    "request",
    "lock",
    "fencing",
    "cluster",
];
/// The words before `key` that make it a secret.
const SECRET_KEYS: [&str; 15] = [
    "api",
    "access",
    "account",
    "app",
    "auth",
    "encryption",
    "license",
    "master",
    "openai",
    "private",
    "signing",
    "storage",
    "subscription",
    "wandb",
    "kaggle",
];
/// The words before `_KEY` that make an environment variable harmless.
const PUBLIC_KEYS: [&str; 9] =
    ["public", "pub", "gpg", "host", "cache", "object", "s3", "partition", "idempotency"];
/// The ends of the variables that only refer to a secret.
const REFERENCE_SUFFIXES: [&str; 9] =
    ["_ID", "_NAME", "_FILE", "_PATH", "_DIR", "_ARN", "_REF", "_HASH", "_VERSION"];
const SECRET_SIGNATURES: [&str; 4] = ["amz", "goog", "oauth", "access"];
const AUTHORIZATION_SCHEMES: [&str; 5] = ["basic ", "bearer ", "token ", "apikey ", "negotiate "];

/// What the value of a name must look like to be masked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Expected {
    /// Anything but a placeholder.
    Password,
    /// Generated text.
    Random,
    /// A scheme and a value.
    Authorization,
}

/// What stands between a name and its value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Separator {
    /// Nothing but an assignment has this form.
    Assignment,
    /// `name: value`, which may also be a sentence.
    Colon,
    /// The key of a second field, as in `Name:API_KEY,Value:`.
    ValueKey,
    /// A comma, which is in pairs, but also in lists of names.
    Comma,
    /// Spaces, which are usually not an assignment.
    Weak,
}

/// The start of a value.
struct Value<'a> {
    separator: Separator,
    /// The opening quote with its backslashes, or empty.
    quote: &'a [u8],
    /// The text from the value on.
    rest: &'a [u8],
    /// What ends an unquoted password besides spaces and quotes, if the notation tells.
    delimiters: Option<&'static [u8]>,
}

/// Finds the value of the name that contains `anchor`.
pub(super) fn locate(text: &[u8], anchor: Range<usize>) -> Option<Range<usize>> {
    let suffix = &text[anchor.end..text.len().min(anchor.end + MAX_NAME_SUFFIX_BYTES)];
    let name_end = anchor.end + run(suffix, |byte| byte.is_ascii_alphabetic()).len();
    let variant = variant_suffix(&text[name_end..]);
    let mut value = Value::parse(&text[name_end + variant.len()..])?;

    let before = &text[name_end.saturating_sub(MAX_NAME_BYTES)..name_end];
    let name_length = before.iter().rev().take_while(|byte| is_name_byte(**byte)).count();
    let (before, name) = before.split_at(before.len() - name_length);
    // A path, as in `/etc/passwd:ro`.
    if before.ends_with(b"/") && value.separator != Separator::Assignment {
        return None;
    }

    let name = Name::new(name);
    value.apply_context(before, &name)?;

    let is_url_parameter = matches!(before, [.., b'?' | b'&']);
    let is_spelled_out = name.is("key") && (before.ends_with(b"API ") || before.ends_with(b"api "));
    let expected = match name.expected() {
        Some(expected) if variant.is_empty() => expected,
        // `PASSWORD_POLICY` has no password.
        Some(_) => Expected::Random,
        None if is_spelled_out || (is_url_parameter && name.is("signature")) => Expected::Random,
        None => return None,
    };
    let secret = value.secret(&name, expected)?;

    let start = text.len() - value.rest.len();
    Some(start + secret.start..start + secret.end)
}

/// Returns the `_PROD` of `API_KEY_PROD`, given the text after `KEY`.
fn variant_suffix(text: &[u8]) -> &[u8] {
    let suffix = short_run(text, |byte| byte.is_ascii_uppercase() || byte.is_ascii_digit() || byte == b'_');
    let is_reference = REFERENCE_SUFFIXES.iter().any(|word| suffix.ends_with(word.as_bytes()));
    if suffix.starts_with(b"_") && !is_reference { suffix } else { &[] }
}

/// Finds the secret in the `value` of a field that is called `name`.
pub(super) fn locate_in_field(name: &[u8], value: &[u8]) -> Option<Range<usize>> {
    let name = Name::new(&name[name.len().saturating_sub(MAX_NAME_BYTES)..]);
    match name.expected()? {
        Expected::Password => (is_password(value) && !name.is_directory(value)).then_some(0..value.len()),
        Expected::Random => first_element(value, random_value),
        Expected::Authorization => first_element(value, authorization),
    }
}

fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"_-.".contains(&byte)
}

/// A name as it was written, and its letters and digits in lowercase.
struct Name<'a> {
    text: &'a [u8],
    letters: [u8; MAX_NAME_BYTES],
    length: usize,
}

impl<'a> Name<'a> {
    fn new(text: &'a [u8]) -> Self {
        let mut name = Self { text, letters: [0; MAX_NAME_BYTES], length: 0 };
        for byte in text.iter().filter(|byte| byte.is_ascii_alphanumeric()) {
            name.letters[name.length] = byte.to_ascii_lowercase();
            name.length += 1;
        }
        name
    }

    fn is(&self, word: &str) -> bool {
        self.letters[..self.length] == *word.as_bytes()
    }

    /// Returns `true` for a name in the style of an environment variable.
    fn is_variable(&self) -> bool {
        // The `n` is that of an escaped line break.
        let own = self.text.trim_prefix(b"n");
        !own.iter().any(u8::is_ascii_lowercase)
    }

    /// Returns `true` for a name such as `fs.s3a.secret.key`.
    fn is_property(&self) -> bool {
        self.text.split(|byte| *byte == b'.').filter(|part| !part.is_empty()).count() > 2
    }

    /// Returns `true` for a name that is no word of a sentence.
    fn is_setting(&self) -> bool {
        self.is_property() || (self.is_variable() && !self.is("password"))
    }

    /// Returns `true` for the shell's `PWD=/home`, as opposed to ODBC's password.
    fn is_directory(&self, value: &[u8]) -> bool {
        let is_path = matches!(
            value,
            [b'/' | b'\\' | b'`', ..] | [b'~' | b'.', b'/', ..] | [_, b':', b'\\' | b'/', ..]
        );
        is_path && self.letters[..self.length].ends_with(b"pwd")
    }

    fn is_flag(&self) -> bool {
        self.text.starts_with(b"--")
    }

    /// Returns `None` if this is not the name of a secret.
    fn expected(&self) -> Option<Expected> {
        let letters = &self.letters[..self.length];
        let ends_with_any =
            |text: &[u8], words: &[&str]| words.iter().any(|word| text.ends_with(word.as_bytes()));

        if ends_with_any(letters, &PASSWORD_NAMES) {
            return Some(Expected::Password);
        }
        if letters.ends_with(b"authorization") {
            return Some(Expected::Authorization);
        }

        let is_secret = if let Some(qualifier) = letters.strip_suffix(b"token") {
            !ends_with_any(qualifier, &PUBLIC_TOKENS)
        } else if let Some(qualifier) = letters.strip_suffix(b"key") {
            let is_secret_variable =
                self.text.ends_with(b"_KEY") && self.is_variable() && !ends_with_any(qualifier, &PUBLIC_KEYS);
            is_secret_variable || ends_with_any(qualifier, &SECRET_KEYS)
        } else if let Some(qualifier) = letters.strip_suffix(b"signature") {
            ends_with_any(qualifier, &SECRET_SIGNATURES)
        } else {
            ends_with_any(letters, &["secret", "bearer"])
        };
        is_secret.then_some(Expected::Random)
    }
}

impl<'a> Value<'a> {
    /// Parses what follows a name. Returns `None` if that is no separator.
    fn parse(after_name: &'a [u8]) -> Option<Self> {
        let name_quote = leading_quote(after_name);
        let rest = &after_name[name_quote.len()..];
        let rest = skip_colors(rest.trim_prefix(b"]"));
        let spaced = skip_spaces(rest);

        let (separator, rest) = match spaced {
            _ if let Some(rest) = skip_value_key(spaced)
                && !after_name[0].is_ascii_alphabetic() =>
            {
                (Separator::ValueKey, rest)
            }
            [b'=', b'=', ..] | [b':', b':', ..] => return None,
            [b'=' | b'-', b'>', rest @ ..] | [b'=', rest @ ..] | [b'%', b'3', b'D' | b'd', rest @ ..] => {
                (Separator::Assignment, rest)
            }
            [b':', rest @ ..] => (Separator::Colon, rest),
            [b',', rest @ ..] => (Separator::Comma, rest),
            // A space in a URL, the end of an XML tag, or a border in a table.
            [b'%', b'2', b'0', rest @ ..] | [b'>' | b'|', rest @ ..] | [0xe2, 0x94, 0x82, rest @ ..] => {
                (Separator::Weak, rest)
            }
            // Tables of arguments have dots between a name and its value.
            _ if spaced.len() < rest.len() => (Separator::Weak, skip(spaced, |byte| byte == b'.')),
            _ => return None,
        };

        let unspaced = skip_colors(rest);
        // A bytes literal, or a list, as HTTP headers often are.
        let rest = match skip_colors(skip_spaces(unspaced)) {
            [b'b' | b'[', rest @ ..] if !leading_quote(rest).is_empty() => rest,
            rest => rest,
        };
        let quote = leading_quote(rest);

        // In `password= user=ada`, the value is empty. In `"password": null` or `"password": {`, it is not a string.
        let is_empty =
            (after_name.starts_with(b"=") && unspaced.starts_with(b" ")) || rest.starts_with(b"ValueFrom:");
        let is_literal = !name_quote.is_empty() && quote.is_empty() && separator != Separator::Assignment;
        if is_empty || (is_literal && !is_integer(rest) && separator != Separator::ValueKey) {
            return None;
        }

        let is_quoted_pair = separator == Separator::Colon && !name_quote.is_empty();
        let separator = if is_quoted_pair { Separator::Assignment } else { separator };
        let is_field = separator == Separator::ValueKey && !unspaced.starts_with(b" ");
        let delimiters = (is_literal || is_field).then_some(&b",})]<"[..]);
        Some(Self { separator, quote, rest: &rest[quote.len()..], delimiters })
    }

    /// Takes into account what stands `before` the name. Returns `None` if this is then no value of it.
    fn apply_context(&mut self, before: &[u8], name: &Name<'_>) -> Option<()> {
        if before.ends_with(b";") {
            self.delimiters = Some(b";");
        }
        let content = short_run(self.rest, |byte| byte != b'<');
        if before.ends_with(b"<") && self.rest[content.len()..].starts_with(b"</") {
            self.separator = Separator::Assignment;
            self.delimiters = Some(b"<");
        }
        if self.separator != Separator::Comma {
            return Some(());
        }

        // `('password', 'username')` is a list of names, and `login(password, user)` is code.
        let bracket = before.iter().rev().find(|byte| !b"\"'\\b".contains(byte));
        let first_word = short_run(self.rest, |byte| byte > b' ' && !b"\"'\\,)]".contains(&byte));
        let is_name =
            is_word(first_word) && (!name.is_setting() || first_word.iter().any(|byte| b"_.".contains(byte)));
        let is_variable = first_word.contains(&b'_') && !first_word.iter().any(u8::is_ascii_lowercase);
        let is_data = !self.quote.is_empty() || self.delimiters.is_some() || name.is_setting();

        if matches!(bracket, Some(b'(' | b'[')) && is_data && !is_name && !is_variable && !name.is_flag() {
            self.separator = Separator::Assignment;
            self.delimiters.get_or_insert(b")]");
        } else {
            self.separator = Separator::Weak;
        }
        is_data.then_some(())
    }

    /// Returns the position of the secret in `self.rest`.
    fn secret(&self, name: &Name<'_>, expected: Expected) -> Option<Range<usize>> {
        if name.is_directory(self.rest) && self.delimiters != Some(b";") {
            return None;
        }

        // A table of settings, as in `spark.ssl.keyPassword  hunter2`.
        let is_listed = expected == Expected::Password
            && name.is_setting()
            && self.quote.is_empty()
            && short_run(self.rest, |byte| byte > b' ' && !b"=/\",".contains(&byte))
                .iter()
                .any(u8::is_ascii_digit);
        if self.separator == Separator::Weak && !name.is_flag() && !is_listed {
            // A sentence has `secret 3f9a…` for the ID of one.
            let is_unambiguous = expected != Expected::Random
                || name.is("bearer")
                || name.text.contains(&b'_')
                || name.is_property();
            return if expected == Expected::Authorization {
                authorization(self.rest)
            } else if is_unambiguous {
                random_value(self.rest)
            } else {
                None
            };
        }

        match expected {
            Expected::Password if self.quote.is_empty() => self.bare_password(name),
            Expected::Password => self.quoted_password(),
            Expected::Random => first_element(self.rest, random_value),
            Expected::Authorization => first_element(self.rest, authorization),
        }
    }

    fn quoted_password(&self) -> Option<Range<usize>> {
        let length = self.closing_quote().unwrap_or(self.rest.len());

        // An unmatched quote ends a string that has only the name, as in `input("Password: ")`.
        let password = &self.rest[..length];
        let is_string_end = matches!(password, [b',' | b'}' | b')' | b']' | b' ' | b'\n', ..]);
        (!is_string_end && is_password(password)).then_some(0..length)
    }

    /// Returns the position of the quote that ends the value, or the string that contains it.
    fn closing_quote(&self) -> Option<usize> {
        // Each level of quoting doubles the backslashes. So one that the value ends with takes twice the quote's length.
        let (&mark, escapes) = self.quote.split_last()?;
        let period = 2 * self.quote.len();

        memchr::memchr2_iter(mark, b'"', self.rest).find_map(|position| {
            let backslashes = self.rest[..position].iter().rev().take_while(|byte| **byte == b'\\').count();
            if self.rest[position] == mark && backslashes % period == escapes.len() {
                return Some(position - escapes.len());
            }

            let ends_json_member = matches!(
                self.rest[position..],
                [b'"', b',', b'"', ..]
                    | [b'"', b',', b' ', b'"', ..]
                    | [b'"', b'}']
                    | [b'"', b'}', b',' | b'}', ..]
            );
            (ends_json_member && backslashes % 2 == 0).then_some(position)
        })
    }

    /// Returns an unquoted value that may have spaces and commas: that of the kubelet, or the rest of a line of YAML.
    fn whole_field(&self) -> Option<&'a [u8]> {
        let line = short_run(self.rest, |byte| !b"\r\n\\\"".contains(&byte));
        match memmem::find(line, b"ValueFrom:") {
            _ if self.separator != Separator::ValueKey => None,
            Some(next) => Some(&line[..next.saturating_sub(1)]),
            None => (self.delimiters.is_none() && line.len() < MAX_INSPECTED_BYTES).then_some(line),
        }
    }

    fn bare_password(&self, name: &Name<'_>) -> Option<Range<usize>> {
        if self.separator == Separator::Assignment
            && let Some(span) = braced_password(self.rest)
        {
            return Some(span);
        }

        if let Some(value) = self.whole_field() {
            return is_password(value).then_some(0..value.len());
        }

        // A dump of the environment has no delimiters, and does not escape those in a password.
        let delimiters = self.delimiters.unwrap_or(if name.is_variable() { b"" } else { b"&,;)" });
        let is_part = |byte: u8| byte > b' ' && !b"\"'\\".contains(&byte) && !delimiters.contains(&byte);
        let password = short_run(self.rest, is_part);

        let is_sentence = self.separator == Separator::Colon && !name.is_variable() && is_word(password);
        let is_next_flag = self.separator == Separator::Weak && password.starts_with(b"-");
        if !is_password(password) || is_sentence || is_next_flag || is_source_code(password) {
            return None;
        }
        Some(0..run(self.rest, is_part).len())
    }
}

fn is_integer(text: &[u8]) -> bool {
    let digits = short_run(text, |byte| byte.is_ascii_digit());
    !digits.is_empty() && text.get(digits.len()).is_none_or(|byte| b",})] \n\\".contains(byte))
}

/// Finds what is within the braces of ODBC's `Pwd={…}`, where `}}` stands for a brace.
fn braced_password(text: &[u8]) -> Option<Range<usize>> {
    let inside = short_run(text.strip_prefix(b"{")?, |byte| !b"\"\n".contains(&byte));
    let mut end = memchr::memchr(b'}', inside)?;
    while inside.get(end + 1) == Some(&b'}') {
        end += 2 + memchr::memchr(b'}', &inside[end + 2..])?;
    }

    let password = &inside[..end];
    (is_password(password) && !is_word(password) && !is_source_code(password)).then_some(1..1 + end)
}

fn is_password(value: &[u8]) -> bool {
    value.len() >= MIN_PASSWORD_BYTES && !is_placeholder(value)
}

/// Returns `true` for what a traceback shows after `password=`, such as `self.password` or `config[`.
fn is_source_code(value: &[u8]) -> bool {
    let identifier = run(value, |byte| byte.is_ascii_alphabetic() || b"_.".contains(&byte));
    let lowercase = identifier.to_ascii_lowercase();
    match value.get(identifier.len()) {
        Some(b'(' | b'[') => is_word(identifier),
        Some(_) => false,
        None => ["password", "secret_"].iter().any(|word| {
            memmem::find(&lowercase, word.as_bytes())
                .is_some_and(|at| at == 0 || b"_.".contains(&lowercase[at - 1]))
        }),
    }
}

fn is_key_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"_-+/=.~%:".contains(&byte)
}

/// Applies `locate` to `text`, or to its first element if it is a list.
fn first_element(text: &[u8], locate: fn(&[u8]) -> Option<Range<usize>>) -> Option<Range<usize>> {
    let start = text.strip_prefix(b"[").map_or(0, |rest| 1 + leading_quote(rest).len());
    locate(&text[start..]).map(|span| start + span.start..start + span.end)
}

fn random_value(text: &[u8]) -> Option<Range<usize>> {
    let inspected = short_run(text, is_key_byte);
    let is_url = memmem::find(inspected, b"://").is_some();
    (!is_url && is_random(inspected)).then(|| 0..run(text, is_key_byte).len())
}

/// Finds the value of an `Authorization` header, after its scheme.
fn authorization(text: &[u8]) -> Option<Range<usize>> {
    let has_scheme =
        |scheme: &&str| text.get(..scheme.len()).is_some_and(|s| s.eq_ignore_ascii_case(scheme.as_bytes()));
    let Some(scheme) = AUTHORIZATION_SCHEMES.into_iter().find(has_scheme) else { return random_value(text) };

    let rest = &text[scheme.len()..];
    let inspected = short_run(rest, is_key_byte);
    let is_secret =
        inspected.len() >= MIN_HEADER_VALUE_BYTES && !is_word(inspected) && !is_placeholder(inspected);
    is_secret.then(|| scheme.len()..scheme.len() + run(rest, is_key_byte).len())
}

/// Returns the quote with which `text` starts, together with the backslashes that escape it.
fn leading_quote(text: &[u8]) -> &[u8] {
    let backslashes = text.iter().take(MAX_QUOTE_ESCAPES).take_while(|byte| **byte == b'\\').count();
    if matches!(text.get(backslashes), Some(b'"' | b'\'')) { &text[..=backslashes] } else { &[] }
}

/// Skips to the value of a pair whose name is a field too, given the text after that name:
///
/// ```text
/// {"name": "API_KEY", "value": …}    {Name:API_KEY,Value:…}    - name: API_KEY\n  value: …    <name>api.key</name><value>…
/// ```
fn skip_value_key(text: &[u8]) -> Option<&[u8]> {
    let mut text = text.trim_prefix(b"</name>");
    // The letters are those of escaped line breaks.
    text = skip(text, |byte| byte.is_ascii_whitespace() || b",\\nrt\"'<".contains(&byte));

    let key = short_run(text, |byte| byte.is_ascii_alphabetic());
    if !matches!(key, b"value" | b"Value" | b"ParameterValue") {
        return None;
    }
    let rest = &text[key.len()..];
    match skip_spaces(&rest[leading_quote(rest).len()..]) {
        [b':' | b'=' | b'>', rest @ ..] => Some(rest),
        _ => None,
    }
}

fn skip(text: &[u8], is_skipped: impl Fn(u8) -> bool) -> &[u8] {
    &text[short_run(text, is_skipped).len()..]
}

fn skip_spaces(text: &[u8]) -> &[u8] {
    skip(text, |byte| matches!(byte, b' ' | b'\t'))
}

fn skip_colors(mut text: &[u8]) -> &[u8] {
    while let Some(rest) = skald_model::ansi::skip_color(text) {
        text = rest;
    }
    text
}
