//! Best-effort parsers for RFC 5424 and RFC 3164 syslog messages.
//!
//! ```text
//! RFC 5424   <34>1 2024-10-11T22:14:15Z host app 123 ID47 [id name="value"] text
//! RFC 3164   <34>Oct 11 22:14:15 host app[123]: text
//! ```
//!
//! Both start with the priority. RFC 5424 writes `-` for an absent field. In RFC 3164, any field may be missing,
//! so the fields are recognized by their shape. Whatever is not recognized stays in the text.

use std::time::Duration;

use chrono::TimeZone;
use skald_model::Timestamp;
use skald_model::time::{DAY, TimestampExt};
use skald_records::line_time::{self, LineTime};

/// Promtail's names of the severities, by number.
pub const SEVERITIES: [&str; 8] =
    ["emergency", "alert", "critical", "error", "warning", "notice", "informational", "debug"];

const FACILITIES: [&str; 24] = [
    "kern",
    "user",
    "mail",
    "daemon",
    "auth",
    "syslog",
    "lpr",
    "news",
    "uucp",
    "cron",
    "authpriv",
    "ftp",
    "ntp",
    "security",
    "console",
    "solaris-cron",
    "local0",
    "local1",
    "local2",
    "local3",
    "local4",
    "local5",
    "local6",
    "local7",
];

/// The server's default `creation_grace_period`.
const MAX_FUTURE: Duration = Duration::from_secs(600);
/// The server's default `reject_old_samples_max_age`.
const MAX_AGE: Duration = Duration::from_hours(7 * 24);
/// Times before about 2002 come from a clock that was never set. Such clocks start in 1970 or 2000.
const UNSET_CLOCK_UNTIL: Timestamp = 32 * 365 * DAY;

/// Limits on the size of a header, because a receiver keeps one header per connection in memory. A larger header
/// is treated as part of the text.
const MAX_FIELD_BYTES: usize = 255;
const MAX_PARAMETERS: usize = 256;

/// The facility of a message times 8, plus its severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Priority(u8);

impl Priority {
    /// `user.notice`, which relays and `logger` give to a message without a priority (RFC 3164, section 4.3.3).
    const UNSPECIFIED: Self = Self(13);

    /// Parses the `<PRI>` at the start of `message`.
    pub(super) fn parse(message: &[u8]) -> Option<Self> {
        let rest = message.strip_prefix(b"<")?;
        let len = rest.iter().take("191>".len()).position(|byte| *byte == b'>')?;
        let value: u8 = str::from_utf8(&rest[..len]).ok()?.parse().ok()?;
        (usize::from(value / 8) < FACILITIES.len()).then_some(Self(value))
    }

    /// Returns the name of the facility, such as `local4`.
    pub fn facility(self) -> &'static str {
        FACILITIES[usize::from(self.0 / 8)]
    }

    /// Returns one of [`SEVERITIES`].
    pub fn severity(self) -> &'static str {
        SEVERITIES[usize::from(self.0 % 8)]
    }

    /// Returns the `detected_level` for the severity, or `None` if the sender chose no priority.
    pub fn level(self) -> Option<&'static str> {
        const LEVELS: [&str; 8] =
            ["critical", "critical", "critical", "error", "warn", "info", "info", "debug"];
        (self != Self::UNSPECIFIED).then_some(LEVELS[usize::from(self.0 % 8)])
    }
}

impl Default for Priority {
    fn default() -> Self {
        Self::UNSPECIFIED
    }
}

/// The header of a message. Absent fields are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The facility and the severity.
    pub priority: Priority,
    /// When the message was written.
    pub timestamp: Option<Timestamp>,
    /// The machine that wrote it.
    pub hostname: String,
    /// The program, which RFC 3164 calls the tag.
    pub app_name: String,
    /// Usually the process ID.
    pub proc_id: String,
    /// The type of the message.
    pub msg_id: String,
    /// The parameters of all structured data elements.
    pub structured_data: Vec<Parameter>,
}

/// A parameter of structured data: `[id name="value"]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parameter {
    /// The SD-ID of its element.
    pub id: String,
    /// The name.
    pub name: String,
    /// The unescaped value.
    pub value: String,
}

/// A parsed message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message<'a> {
    /// The fields before the text.
    pub header: Header,
    /// The free-form part, including any fields that could not be parsed.
    pub text: &'a str,
}

impl<'a> Message<'a> {
    /// Parses a message of either RFC that arrived at `now`. Returns `None` if it does not start with a priority.
    ///
    /// A time without a zone is in `zone`. A time that shows a wrong zone or an unset clock is ignored, because the
    /// server would reject the entry.
    pub fn parse(message: &'a str, zone: &impl TimeZone, now: Timestamp) -> Option<Self> {
        let header = Header { priority: Priority::parse(message.as_bytes())?, ..Header::default() };
        let (_, rest) = message.split_once('>')?;
        let mut parsed = parse_rfc5424(header.clone(), rest)
            .unwrap_or_else(|| parse_rfc3164(header.clone(), rest, zone, now));
        parsed.text = parsed.text.trim_start_matches('\u{feff}');

        let plausible = UNSET_CLOCK_UNTIL..=now.plus(MAX_FUTURE);
        parsed.header.timestamp.take_if(|time| !plausible.contains(time));

        let Header { hostname, app_name, proc_id, msg_id, .. } = &parsed.header;
        let is_oversized =
            [hostname, app_name, proc_id, msg_id].iter().any(|field| field.len() > MAX_FIELD_BYTES);
        Some(if is_oversized { Self { header, text: rest } } else { parsed })
    }
}

fn parse_rfc5424(mut header: Header, text: &str) -> Option<Message<'_>> {
    let fields = text.strip_prefix("1 ")?;
    let (time, mut rest) = next_field(fields);
    header.timestamp = if time.is_empty() && fields.starts_with('-') {
        None
    } else {
        Some(line_time::parse(time.as_bytes())?)
    };
    for field in [&mut header.hostname, &mut header.app_name] {
        let (value, after) = next_field(rest);
        *field = value.to_owned();
        rest = after;
    }

    let (proc_id, after_proc_id) = next_field(rest);
    let (msg_id, after_msg_id) = next_field(after_proc_id);
    // Some devices, such as Meraki's, begin the text right after the application.
    let has_all_fields = after_msg_id.starts_with(['-', '[']) || after_proc_id.starts_with("- ");
    if !has_all_fields {
        return Some(Message { header, text: rest });
    }
    header.proc_id = proc_id.to_owned();
    header.msg_id = msg_id.to_owned();

    // Malformed structured data stays in the text.
    let rest = after_msg_id;
    let text = rest
        .strip_prefix('-')
        .or_else(|| parse_structured_data(rest, &mut header.structured_data))
        .unwrap_or(rest);
    Some(Message { header, text: text.trim_prefix(' ') })
}

/// Splits off a field of RFC 5424, which is empty if it is absent.
fn next_field(text: &str) -> (&str, &str) {
    let (field, rest) = text.split_once(' ').unwrap_or((text, ""));
    (if field == "-" { "" } else { field }, rest)
}

/// Parses `[id name="value" …]…` into `parameters`, and returns the remaining input.
///
/// Returns `None` for malformed input. `parameters` then keeps the parameters that precede the error.
fn parse_structured_data<'t>(mut text: &'t str, parameters: &mut Vec<Parameter>) -> Option<&'t str> {
    while let Some(element) = text.strip_prefix('[') {
        text = parse_element(element, parameters)?;
    }
    Some(text)
}

/// Parses `id name="value" …]` into `parameters`, and returns the remaining input.
fn parse_element<'t>(element: &'t str, parameters: &mut Vec<Parameter>) -> Option<&'t str> {
    let id_len = element.find([' ', ']']).filter(|len| *len <= MAX_FIELD_BYTES)?;
    let (id, mut rest) = element.split_at(id_len);

    loop {
        rest = rest.trim_start_matches(' ');
        if let Some(after) = rest.strip_prefix(']') {
            return Some(after);
        }
        if parameters.len() == MAX_PARAMETERS {
            return None;
        }

        let (name, quoted) = rest.split_once("=\"")?;
        let mut value = String::new();
        let after_value = unescape_value(quoted, &mut value);
        // A value without its closing quote is kept too.
        parameters.push(Parameter { id: id.to_owned(), name: name.to_owned(), value });
        rest = after_value?;
    }
}

/// Appends `text` up to the closing quote to `value`. Returns the input after that quote, if there is one.
fn unescape_value<'t>(text: &'t str, value: &mut String) -> Option<&'t str> {
    let mut chars = text.chars();
    loop {
        match chars.next()? {
            '"' => return Some(chars.as_str()),
            '\\' => {
                let escaped = chars.next()?;
                if !matches!(escaped, '"' | '\\' | ']') {
                    value.push('\\');
                }
                value.push(escaped);
            }
            other => value.push(other),
        }
    }
}

fn parse_rfc3164<'a>(
    mut header: Header,
    input: &'a str,
    zone: &impl TimeZone,
    now: Timestamp,
) -> Message<'a> {
    let after_time = parse_time(input, zone, now, &mut header);
    // A host name can only be recognized by its position after the time.
    let tag_and_text = after_time.map_or(input, |rest| parse_hostname(rest, &mut header));

    let Some(tag) = Tag::parse(tag_and_text) else { return Message { header, text: tag_and_text } };
    header.app_name = tag.app_name.to_owned();
    header.proc_id = tag.proc_id.to_owned();

    // Ordinary text can resemble a tag, as in `ValueError: bad` and `CEF:0|Vendor`. The tag is therefore removed
    // from the text only if there is further evidence for it.
    let is_certain = !tag.proc_id.is_empty() || (after_time.is_some() && tag.rest.starts_with(' '));
    let text = if is_certain { tag.rest.trim_prefix(' ') } else { tag_and_text };
    Message { header, text }
}

/// Parses a leading time into `header`, and returns the remaining input. Returns `None` if there is no time.
fn parse_time<'a>(
    input: &'a str,
    zone: &impl TimeZone,
    now: Timestamp,
    header: &mut Header,
) -> Option<&'a str> {
    let len = time_len(input).filter(|len| *len < input.len())?;
    find_time(&input[..len])?;
    header.timestamp = resolve_time(&input[..len], zone, now);

    // H3C writes the year after the time.
    let rest = input[len..].trim_start_matches(' ');
    Some(without_year(rest))
}

/// Removes the first word of `text` if it is a year.
fn without_year(text: &str) -> &str {
    match text.as_bytes() {
        [b'1' | b'2', b'9' | b'0', b'0'..=b'9', b'0'..=b'9', b' ', ..] => &text["2024 ".len()..],
        _ => text,
    }
}

fn resolve_time(text: &str, zone: &impl TimeZone, now: Timestamp) -> Option<Timestamp> {
    let time = find_time(text)?;
    // A time without a zone is partly guessed, so it is ignored if the server would reject it as too old.
    time.resolve(zone, now).filter(|resolved| time.has_zone() || *resolved > now.minus(MAX_AGE))
}

/// Parses a time of the forms of [`time_len`]. An inserted year is skipped, because a message is recent.
fn find_time(text: &str) -> Option<LineTime> {
    let mut words = text.split_whitespace();
    match (words.next(), words.next(), words.next(), words.next()) {
        (Some(month), Some(day), Some(_year), Some(clock)) => {
            line_time::find(format!("{month} {day:>2} {clock}").as_bytes())
        }
        _ => line_time::find(text.as_bytes()),
    }
}

/// Parses a leading host name into `header`, and returns the remaining input. Local senders omit the host name.
/// Their first word is the tag, which ends with a colon.
fn parse_hostname<'a>(input: &'a str, header: &mut Header) -> &'a str {
    match input.split_once(' ') {
        Some((word, rest)) if !word.ends_with(':') => {
            header.hostname = word.to_owned();
            rest
        }
        _ => input,
    }
}

/// The `app_name[proc_id]:` or `app_name:` before the text of an RFC 3164 message.
struct Tag<'a> {
    app_name: &'a str,
    /// Empty if absent.
    proc_id: &'a str,
    /// The input after the colon.
    rest: &'a str,
}

impl<'a> Tag<'a> {
    fn parse(input: &'a str) -> Option<Self> {
        let is_name_byte = |byte: &u8| byte.is_ascii_graphic() && !matches!(byte, b':' | b'[' | b'"' | b'=');
        let (app_name, after_name) = input.split_at(input.bytes().take_while(is_name_byte).count());
        // A number without a process ID is a counter, which would make a stream of each message.
        let is_counter = app_name.bytes().all(|byte| byte.is_ascii_digit()) && !after_name.starts_with('[');
        if app_name.is_empty() || is_counter {
            return None;
        }

        let bracketed = after_name.strip_prefix('[').and_then(|inside| inside.split_once(']'));
        let (proc_id, after_proc_id) = bracketed.unwrap_or(("", after_name));
        Some(Self { app_name, proc_id, rest: after_proc_id.strip_prefix(':')? })
    }
}

/// Returns the length of the prefix of `text` that looks like a time: either `Oct 11 22:14:15`, or the RFC 3339
/// form `2024-10-11T22:14:15Z` that relays put in its place.
fn time_len(text: &str) -> Option<usize> {
    let starts_with_month = matches!(text.as_bytes(), [b'A'..=b'Z', _, _, b' ', ..]);
    let starts_with_iso_date = matches!(text.as_bytes(), [_, _, _, _, b'-', _, _, b'-', _, _, b'T', ..]);
    if !starts_with_month && !starts_with_iso_date {
        return None;
    }

    // Both forms end at the first space after the colon that follows the hour. Some senders insert a year.
    let colon = text.bytes().take("Mmm dd yyyy hh:".len()).position(|byte| byte == b':')?;
    Some(text[colon..].find(' ').map_or(text.len(), |len| colon + len))
}

#[cfg(test)]
mod tests {
    use chrono::FixedOffset;
    use skald_model::rfc3339;

    use super::*;

    /// Parses at 08:00 on New Year's Day, nine hours east of UTC.
    fn parse(message: &str) -> Option<Message<'_>> {
        let zone = FixedOffset::east_opt(9 * 3600).unwrap();
        Message::parse(message, &zone, rfc3339::parse(b"2024-12-31T23:00:00Z").unwrap())
    }

    #[test]
    fn parses_both_rfcs() {
        for (message, expected) in [
            (
                "<165>1 2024-01-01T00:00:00Z web nginx 812 ID47 - text",
                "2024-01-01T00:00:00Z|web|nginx|812|text",
            ),
            ("<191>1 - - - - - - text", "||||text"),
            ("<13>1 - web - - - [a x=", "|web|||[a x="),
            ("<34>Jan  1 07:59:00 db su[42]: text", "2024-12-31T22:59:00Z|db|su|42|text"),
            ("<34>Dec 31 23:00:00 su: text", "2024-12-31T14:00:00Z||su||text"),
            ("<34>Jan  1 11:00:00 east su: text", "|east|su||text"),
            ("<34>2024-12-31T20:00:00-01:00 db CEF:0", "2024-12-31T21:00:00Z|db|CEF||CEF:0"),
            ("<11>ValueError: bad", "||ValueError||ValueError: bad"),
            ("<11>1 1970-01-02T00:00:00Z - - - - - text", "||||text"),
            ("<13>1 job has no header", "||||1 job has no header"),
            // What is left of a header that follows neither RFC stays in the text.
            ("<189>100: *Jan  1 07:59:00.123: %A-5-B: x", "||||100: *Jan  1 07:59:00.123: %A-5-B: x"),
            ("<189>sw: 2025 Jan  1 07:59:00 CET: %A-5-B: x", "||sw||sw: 2025 Jan  1 07:59:00 CET: %A-5-B: x"),
            ("<164>Jan 01 2025 07:59:00 asa-1 : %A-4-B: x", "2024-12-31T22:59:00Z|asa-1|||: %A-4-B: x"),
            (
                "<164>Jan  1 2025 07:59:00 core %%01SHELL/5/CMD: x",
                "2024-12-31T22:59:00Z|core|%%01SHELL/5/CMD||x",
            ),
            ("<34>Jan  1 07:59:00 db su[42]: %A-5-B: x", "2024-12-31T22:59:00Z|db|su|42|%A-5-B: x"),
            ("<134>1 1735685940 MX84 events dhcp release", "2024-12-31T22:59:00Z|MX84|events||dhcp release"),
            ("<134>1 - MX84 flows src=a dst=b protocol=udp", "|MX84|flows||src=a dst=b protocol=udp"),
            ("<13>1 - web app 7 - text", "|web|app|7|text"),
            ("<30>Jan  1 07:59:00 db 123456[8]: x", "2024-12-31T22:59:00Z|db|123456|8|x"),
            ("<13>1  job has no header", "||||1  job has no header"),
            ("<189>55: an unknown header", "||||55: an unknown header"),
            (
                "<189>Jan  1 07:59:00 2025 h3c %%10SHELL/5/CMD: x",
                "2024-12-31T22:59:00Z|h3c|%%10SHELL/5/CMD||x",
            ),
            ("<34>Jan  1 07:59:00 db su: \u{feff}text", "2024-12-31T22:59:00Z|db|su||text"),
            (r#"<13>{"a": 1}"#, r#"||||{"a": 1}"#),
        ] {
            let Message { header, text } = parse(message).unwrap();
            let time = header.timestamp.map_or_default(rfc3339::format_seconds);
            assert_eq!(
                format!("{time}|{}|{}|{}|{text}", header.hostname, header.app_name, header.proc_id),
                expected
            );
        }
        for garbage in ["", "<", "<>", "<192>1 - - - - - - x", "hello"] {
            assert_eq!(parse(garbage), None, "{garbage}");
        }
    }

    #[test]
    fn parses_priority_and_structured_data() {
        let header = parse(r#"<163>1 - - - - - [a@1 x="1" y="q \"z\""][b] text"#).unwrap().header;
        assert_eq!([header.priority.facility(), header.priority.severity()], ["local4", "error"]);
        assert_eq!([header.priority.level(), Priority::default().level()], [Some("error"), None]);
        assert_eq!(
            header.structured_data[1],
            Parameter { id: "a@1".into(), name: "y".into(), value: "q \"z\"".into() }
        );
    }
}
