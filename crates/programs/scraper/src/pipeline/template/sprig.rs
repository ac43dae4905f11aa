//! Sprig functions that Promtail templates have and LogQL templates do not: strings, lists, maps, hashes and
//! paths.
//!
//! Functions that depend on randomness, the environment or the network are not implemented.

mod collections;
mod text;
mod time;

use std::collections::{BTreeMap, BTreeSet};

use aws_lc_rs::digest;
use skald_gotext::Parameter::{Any, Int, Text};
use skald_gotext::functions::{NativeFn, VARIADIC};
use skald_gotext::{Call, Function, FunctionResult, TemplateError, Value, layout};
use skald_literals::strings;

pub(super) use collections::COLLECTIONS;
pub(super) use text::TEXT;
pub(super) use time::TIME;

/// The `count` for [`split`] that does not limit the number of parts.
const ALL_PARTS: i64 = -1;

const ELLIPSIS: &str = "...";

/// The functions that Promtail adds to the Sprig subset of LogQL templates.
///
/// Each entry gives the name, the minimum and maximum argument count, the argument types, and the body.
pub(super) const SPRIG: &[Function] = &[
    // Strings.
    Function::new("quote", 0, VARIADIC, &[Any], |call, args| {
        join_values(call, &args, " ", |text| strings::quote(&text))
    }),
    Function::new("squote", 0, VARIADIC, &[Any], |call, args| {
        join_values(call, &args, " ", |text| format!("'{text}'"))
    }),
    Function::new("cat", 0, VARIADIC, &[Any], |call, args| join_values(call, &args, " ", |text| text)),
    Function::new("nospace", 1, 1, &[Text], |_, args| {
        text(args.text(0).split_whitespace().collect::<String>())
    }),
    Function::new("initials", 1, 1, &[Text], |_, args| {
        text(args.text(0).split_whitespace().filter_map(|word| word.chars().next()).collect::<String>())
    }),
    Function::new("untitle", 1, 1, &[Text], |_, args| {
        let words = args.text(0).split(' ').map(|word| map_first(word, char::to_lowercase));
        text(words.collect::<Vec<_>>().join(" "))
    }),
    Function::new("swapcase", 1, 1, &[Text], |_, args| {
        let mut swapped = String::new();
        for letter in args.text(0).chars() {
            if letter.is_uppercase() {
                swapped.extend(letter.to_lowercase());
            } else {
                swapped.extend(letter.to_uppercase());
            }
        }
        text(swapped)
    }),
    Function::new("snakecase", 1, 1, &[Text], |_, args| text(split_words(args.text(0)).join("_"))),
    Function::new("kebabcase", 1, 1, &[Text], |_, args| text(split_words(args.text(0)).join("-"))),
    Function::new("camelcase", 1, 1, &[Text], |_, args| {
        let words = args.text(0).split(is_word_separator);
        text(words.map(|word| map_first(word, char::to_uppercase)).collect::<String>())
    }),
    Function::new("abbrev", 2, 2, &[Int, Text], |_, args| {
        let width = usize::try_from(args.int(0)).unwrap_or(0);
        let input = args.text(1);
        if width <= ELLIPSIS.len() || input.chars().count() <= width {
            text(input)
        } else {
            text(input.chars().take(width - ELLIPSIS.len()).collect::<String>() + ELLIPSIS)
        }
    }),
    // `plural ONE MANY COUNT`
    Function::new("plural", 3, 3, &[Text, Text, Int], |_, args| {
        text(if args.int(2) == 1 { args.text(0) } else { args.text(1) })
    }),
    Function::new("toString", 1, 1, &[Any], |call, args| text(stringify(call, &args[0])?)),
    Function::new("trimall", 2, 2, &[Text], |_, args| {
        text(args.text(1).trim_matches(|c| args.text(0).contains(c)).to_owned())
    }),
    // Lists.
    Function::new("list", 0, VARIADIC, &[Any], |call, args| list(call, args.iter().cloned())),
    Function::new("splitList", 2, 2, &[Text], |call, args| {
        list(call, split(args.text(1), args.text(0), ALL_PARTS))
    }),
    Function::new("split", 2, 2, &[Text], |call, args| {
        numbered(call, split(args.text(1), args.text(0), ALL_PARTS))
    }),
    Function::new("splitn", 3, 3, &[Text, Int, Text], |call, args| {
        numbered(call, split(args.text(2), args.text(0), args.int(1)))
    }),
    Function::new("join", 2, 2, &[Text, Any], |call, args| {
        join_values(call, &to_items(&args[1]), args.text(0), |text| text)
    }),
    Function::new("toStrings", 1, 1, &[Any], |call, args| {
        let strings = stringify_all(call, &to_items(&args[0]))?;
        list(call, strings.into_iter().map(Value::text))
    }),
    Function::new("sortAlpha", 1, 1, &[Any], |call, args| {
        let mut strings = stringify_all(call, &to_items(&args[0]))?;
        strings.sort();
        list(call, strings.into_iter().map(Value::text))
    }),
    Function::new("uniq", 1, 1, &[Any], |call, args| {
        let mut seen = BTreeSet::new();
        let mut values = vec![];
        for item in to_items(&args[0]) {
            if seen.insert(stringify(call, &item)?) {
                values.push(item);
            }
        }
        list(call, values)
    }),
    Function::new("first", 1, 1, &[Any], |_, args| {
        Ok(to_items(&args[0]).first().cloned().unwrap_or(Value::Nil))
    }),
    Function::new("last", 1, 1, &[Any], |_, args| {
        Ok(to_items(&args[0]).last().cloned().unwrap_or(Value::Nil))
    }),
    Function::new("rest", 1, 1, &[Any], |call, args| list(call, to_items(&args[0]).into_iter().skip(1))),
    Function::new("initial", 1, 1, &[Any], |call, args| {
        let mut values = to_items(&args[0]);
        values.pop();
        list(call, values)
    }),
    Function::new("reverse", 1, 1, &[Any], |call, args| list(call, to_items(&args[0]).into_iter().rev())),
    Function::new("compact", 1, 1, &[Any], |call, args| {
        list(call, to_items(&args[0]).into_iter().filter(Value::is_truthy))
    }),
    Function::new("has", 2, 2, &[Any], |_, args| {
        let needle = to_json(&args[0]);
        Ok(Value::Bool(to_items(&args[1]).iter().any(|item| to_json(item) == needle)))
    }),
    // Maps.
    Function::new("dict", 0, VARIADIC, &[Any], |call, args| {
        let mut pairs = vec![];
        for pair in args.chunks(2) {
            let key = stringify(call, &pair[0])?;
            let value = pair.get(1).cloned().unwrap_or_else(|| Value::text(""));
            pairs.push((key, value));
        }
        Value::map(pairs)
    }),
    Function::new("get", 2, 2, &[Any, Text], |_, args| {
        Ok(get_field(&args[0], args.text(1)).unwrap_or_else(|| Value::text("")))
    }),
    Function::new("hasKey", 2, 2, &[Any, Text], |_, args| {
        Ok(Value::Bool(get_field(&args[0], args.text(1)).is_some()))
    }),
    Function::new("keys", 0, VARIADIC, &[Any], |call, args| {
        list(call, args.iter().flat_map(|map| to_fields(map).into_keys()).map(Value::text))
    }),
    // Defaults and flow control.
    Function::new("default", 1, VARIADIC, &[Any], |_, args| {
        Ok(args.get(1).filter(|value| value.is_truthy()).unwrap_or(&args[0]).clone())
    }),
    Function::new("empty", 1, 1, &[Any], |_, args| Ok(Value::Bool(!args[0].is_truthy()))),
    Function::new("coalesce", 0, VARIADIC, &[Any], |_, args| {
        Ok(args.iter().find(|value| value.is_truthy()).cloned().unwrap_or(Value::Nil))
    }),
    // `ternary IF_TRUE IF_FALSE CONDITION`
    Function::new("ternary", 3, 3, &[Any], |_, args| {
        Ok(if args[2].is_truthy() { args[0].clone() } else { args[1].clone() })
    }),
    Function::new("fail", 1, 1, &[Text], |_, args| Err(TemplateError::new(args.text(0)))),
    Function::new("typeOf", 1, 1, &[Any], |_, args| text(args[0].type_name())),
    // Numbers.
    Function::new("atoi", 1, 1, &[Text], |_, args| Ok(Value::Int(args.text(0).parse().unwrap_or(0)))),
    Function::new("int64", 1, 1, &[Any], |_, args| Ok(Value::Int(args.int(0)))),
    Function::new("add1", 1, 1, &[Any], |_, args| Ok(Value::Int(args.int(0).wrapping_add(1)))),
    Function::new("add1f", 1, 1, &[Any], |_, args| Ok(Value::Float(args.float(0) + 1.0))),
    Function::new("biggest", 1, VARIADIC, &[Any], |_, args| {
        Ok(Value::Int((0..args.len()).map(|index| args.int(index)).max().unwrap_or(0)))
    }),
    // As in Sprig, the input is an octal number.
    Function::new("toDecimal", 1, 1, &[Any], |call, args| {
        Ok(Value::Int(i64::from_str_radix(&stringify(call, &args[0])?, 8).unwrap_or(0)))
    }),
    // Hashes and encodings.
    Function::new("sha1sum", 1, 1, &[Text], |_, args| {
        text(hex_digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, args.bytes(0)))
    }),
    Function::new("sha256sum", 1, 1, &[Text], |_, args| text(hex_digest(&digest::SHA256, args.bytes(0)))),
    Function::new("sha512sum", 1, 1, &[Text], |_, args| text(hex_digest(&digest::SHA512, args.bytes(0)))),
    Function::new("adler32sum", 1, 1, &[Text], |_, args| text(adler32(args.bytes(0)).to_string())),
    Function::new("toJson", 1, 1, &[Any], TO_JSON),
    Function::new("mustToJson", 1, 1, &[Any], TO_JSON),
    Function::new("toRawJson", 1, 1, &[Any], |_, args| text(to_json(&args[0]).to_string())),
    Function::new("toPrettyJson", 1, 1, &[Any], |_, args| {
        text(escape_html(&serde_json::to_string_pretty(&to_json(&args[0])).unwrap_or_default()))
    }),
    Function::new("mustFromJson", 1, 1, &[Text], |_, args| {
        Value::from_json(
            serde_json::from_slice(args.bytes(0)).map_err(|e| TemplateError::new(e.to_string()))?,
        )
    }),
    // Paths.
    Function::new("base", 1, 1, &[Text], BASE),
    Function::new("osBase", 1, 1, &[Text], BASE),
    Function::new("dir", 1, 1, &[Text], DIR),
    Function::new("osDir", 1, 1, &[Text], DIR),
    Function::new("ext", 1, 1, &[Text], EXT),
    Function::new("osExt", 1, 1, &[Text], EXT),
    Function::new("clean", 1, 1, &[Text], |_, args| text(clean_path(args.text(0)))),
    Function::new("osClean", 1, 1, &[Text], |_, args| text(clean_path(args.text(0)))),
    Function::new("isAbs", 1, 1, &[Text], |_, args| Ok(Value::Bool(args.text(0).starts_with('/')))),
    Function::new("osIsAbs", 1, 1, &[Text], |_, args| Ok(Value::Bool(args.text(0).starts_with('/')))),
];

const TO_JSON: NativeFn = |_, args| text(escape_html(&to_json(&args[0]).to_string()));

const BASE: NativeFn = |_, args| {
    text(match args.text(0).trim_end_matches('/') {
        "" if args.text(0).is_empty() => ".",
        "" => "/",
        path => path.rsplit('/').next().unwrap_or(path),
    })
};

const DIR: NativeFn = |_, args| {
    let path = args.text(0);
    let dir_len = path.rfind('/').map_or(0, |slash| slash + 1);
    text(clean_path(&path[..dir_len]))
};

const EXT: NativeFn = |_, args| {
    let name = args.text(0).rsplit('/').next().unwrap_or_default();
    text(name.rfind('.').map_or("", |index| &name[index..]))
};

/// Escapes the characters that Go's JSON encoder does. In JSON text, they occur only within strings.
fn escape_html(json: &str) -> String {
    json.replace('<', "\\u003c").replace('>', "\\u003e").replace('&', "\\u0026")
}

/// Returns the shortest equivalent path, like Go's `path.Clean`.
fn clean_path(path: &str) -> String {
    let root = if path.starts_with('/') { "/" } else { "" };
    let mut names = vec![];
    for name in path.split('/') {
        match name {
            "" | "." => {}
            ".." if names.last().is_some_and(|last| *last != "..") => {
                names.pop();
            }
            // The root is its own parent.
            ".." if !root.is_empty() => {}
            _ => names.push(name),
        }
    }

    if root.is_empty() && names.is_empty() { ".".into() } else { root.to_owned() + &names.join("/") }
}

/// Splits like Go's `strings.SplitN`: into at most `count` parts unless that is negative, and into characters
/// if the separator is empty.
fn split<'a>(input: &str, separator: &str, count: i64) -> Vec<Value<'a>> {
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    let parts: Vec<&str> = if separator.is_empty() {
        // An empty pattern also matches at the start, which yields one additional, empty part.
        input.splitn(count.saturating_add(1), "").filter(|part| !part.is_empty()).collect()
    } else {
        input.splitn(count, separator).collect()
    };
    parts.into_iter().map(|part| Value::text(part.to_owned())).collect()
}

/// Builds a map with the keys `_0`, `_1` and so on.
fn numbered<'a>(call: &mut Call<'_>, parts: Vec<Value<'a>>) -> FunctionResult<'a> {
    map(call, parts.into_iter().enumerate().map(|(index, part)| (format!("_{index}"), part)).collect())
}

/// Builds a map and charges its size to the memory budget.
fn map<'a>(call: &mut Call<'_>, fields: BTreeMap<String, Value<'a>>) -> FunctionResult<'a> {
    call.charge_bytes(fields.len() * size_of::<(String, Value<'_>)>())?;
    Value::map(fields)
}

/// Returns the entries of a map or of the extracted map. Any other value has none.
fn to_fields<'a>(value: &Value<'a>) -> BTreeMap<String, Value<'a>> {
    match value {
        Value::Map(map) => BTreeMap::clone(map),
        Value::Record(record) => record.fields(),
        _ => BTreeMap::new(),
    }
}

/// Returns an owned string value, because the result may outlive the arguments.
fn text<'a>(text: impl Into<String>) -> FunctionResult<'a> {
    Ok(Value::text(text.into()))
}

/// Builds a list and charges its size to the memory budget.
fn list<'a>(call: &mut Call<'_>, items: impl IntoIterator<Item = Value<'a>>) -> FunctionResult<'a> {
    let items: Vec<_> = items.into_iter().collect();
    call.charge_bytes(items.len() * size_of::<Value<'_>>())?;
    Value::list(items)
}

/// Returns the elements of a list. Nil yields no elements, and any other value yields itself.
fn to_items<'a>(value: &Value<'a>) -> Vec<Value<'a>> {
    match value {
        Value::List(list) => list.to_vec(),
        Value::Nil => vec![],
        other => vec![other.clone()],
    }
}

/// Formats a value as a template prints it, except that nil yields an empty string.
fn stringify(call: &mut Call<'_>, value: &Value<'_>) -> Result<String, TemplateError> {
    if matches!(value, Value::Nil) {
        return Ok(String::new());
    }
    let mut out = call.buffer();
    value.print(&mut out)?;
    Ok(String::from_utf8_lossy(out.as_bytes()).into_owned())
}

fn stringify_all(call: &mut Call<'_>, values: &[Value<'_>]) -> Result<Vec<String>, TemplateError> {
    values.iter().map(|value| stringify(call, value)).collect()
}

/// Joins the values other than nil, after applying `decorate` to the text of each.
fn join_values<'a>(
    call: &mut Call<'_>,
    values: &[Value<'a>],
    separator: &str,
    decorate: fn(String) -> String,
) -> FunctionResult<'a> {
    let values = values.iter().filter(|value| !matches!(value, Value::Nil));
    let strings: Result<Vec<_>, _> = values.map(|value| stringify(call, value).map(decorate)).collect();
    text(strings?.join(separator))
}

fn get_field<'a>(value: &Value<'a>, name: &str) -> Option<Value<'a>> {
    match value {
        Value::Map(map) => map.get(name).cloned(),
        Value::Record(record) => record.field(name).filter(|value| !matches!(value, Value::Nil)),
        _ => None,
    }
}

/// Splits an identifier into lowercase words at `-`, `_`, whitespace and camel case boundaries.
fn split_words(name: &str) -> Vec<String> {
    let mut words = vec![];
    for part in name.split(is_word_separator) {
        let chars = part.chars().collect::<Vec<_>>();
        let mut word = String::new();
        for (index, c) in chars.iter().enumerate() {
            let previous = index.checked_sub(1).map_or(' ', |index| chars[index]);
            // The last capital of an acronym starts the next word, as in `HTTPServer`.
            let ends_acronym = chars.get(index + 1).is_some_and(|next| next.is_lowercase());
            if c.is_uppercase() && previous.is_alphanumeric() && (!previous.is_uppercase() || ends_acronym) {
                words.push(std::mem::take(&mut word));
            }
            word.extend(c.to_lowercase());
        }
        words.push(word);
    }
    words
}

fn is_word_separator(character: char) -> bool {
    character == '-' || character == '_' || character.is_whitespace()
}

fn map_first<I: Iterator<Item = char>>(word: &str, map: fn(char) -> I) -> String {
    let mut letters = word.chars();
    letters.next().into_iter().flat_map(map).chain(letters).collect()
}

fn adler32(bytes: &[u8]) -> u32 {
    const MODULUS: u32 = 65_521;

    let mut low = 1;
    let mut high = 0;
    for byte in bytes {
        low = (low + u32::from(*byte)) % MODULUS;
        high = (high + low) % MODULUS;
    }
    high << 16 | low
}

pub(super) fn hex_digest(algorithm: &'static digest::Algorithm, bytes: &[u8]) -> String {
    hex::encode(digest::digest(algorithm, bytes))
}

fn to_json(value: &Value<'_>) -> serde_json::Value {
    use serde_json::Value as Json;
    match value {
        Value::Nil => Json::Null,
        Value::Bool(flag) => (*flag).into(),
        Value::Int(number) => (*number).into(),
        Value::Named(named) => named.number.into(),
        // Go prints integral floats without a fraction. Below 9e15 (about 2^53) the conversion is exact.
        Value::Float(number) if number.fract() == 0.0 && number.abs() < 9e15 => (*number as i64).into(),
        Value::Float(number) => (*number).into(),
        Value::Text(text) => String::from_utf8_lossy(text.bytes()).into(),
        Value::Time(time) => layout::format(time, "2006-01-02T15:04:05.999999999Z07:00").into(),
        Value::List(list) => list.iter().map(to_json).collect(),
        Value::Map(map) => map.iter().map(|(name, value)| (name.clone(), to_json(value))).collect(),
        Value::Record(record) => {
            record.fields().iter().map(|(name, value)| (name.clone(), to_json(value))).collect()
        }
    }
}
