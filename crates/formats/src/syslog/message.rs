//! Best-effort parsers for RFC 5424 and RFC 3164 syslog messages.

use std::time::Duration;

use chrono::TimeZone;
use skald_model::Timestamp;
use skald_model::time::{DAY, TimestampExt};

use crate::line_time;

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

/// The server's default `creation_grace_period` and `reject_old_samples_max_age`.
const MAX_FUTURE: Duration = Duration::from_secs(600);
const MAX_AGE: Duration = Duration::from_secs(7 * 24 * 3600);
/// A clock that was never set starts in 1970 or 2000.
const UNSET_CLOCK_UNTIL: Timestamp = 32 * 365 * DAY;

/// Bounds on a header, which a receiver keeps for each connection. Beyond them, it counts as text.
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
        let len = rest.iter().take(4).position(|byte| *byte == b'>')?;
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

        let plausible = UNSET_CLOCK_UNTIL..=now.plus(MAX_FUTURE);
        parsed.header.timestamp.take_if(|time| !plausible.contains(time));

        let Header { hostname, app_name, proc_id, msg_id, .. } = &parsed.header;
        let is_oversized =
            [hostname, app_name, proc_id, msg_id].iter().any(|field| field.len() > MAX_FIELD_BYTES);
        Some(if is_oversized { Self { header, text: rest } } else { parsed })
    }
}

fn parse_rfc5424(mut header: Header, text: &str) -> Option<Message<'_>> {
    let mut fields = text.strip_prefix("1 ")?.splitn(6, ' ');
    header.timestamp = match fields.next()? {
        "-" => None,
        time => Some(line_time::parse(time.as_bytes())?),
    };
    for field in [&mut header.hostname, &mut header.app_name, &mut header.proc_id, &mut header.msg_id] {
        *field = fields.next().filter(|value| *value != "-").unwrap_or_default().to_owned();
    }

    let rest = fields.next().unwrap_or_default();
    let text = rest
        .strip_prefix('-')
        .or_else(|| parse_structured_data(rest, &mut header.structured_data))
        .unwrap_or(rest);
    let text = text.strip_prefix(' ').unwrap_or(text).trim_start_matches('\u{feff}');
    Some(Message { header, text })
}

/// Parses `[id name="value" …]…` into `parameters`, and returns the remaining input.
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
    mut text: &'a str,
    zone: &impl TimeZone,
    now: Timestamp,
) -> Message<'a> {
    let mut has_time = false;
    if let Some(len) = time_len(text)
        && let Some(time) = line_time::find(&text.as_bytes()[..len])
    {
        header.timestamp =
            time.resolve(zone, now).filter(|resolved| time.has_zone() || *resolved > now.minus(MAX_AGE));
        has_time = true;
        text = text[len..].trim_start_matches(' ');

        // Local senders omit the host name.
        if let Some((host, rest)) = text.split_once(' ')
            && !host.ends_with(':')
        {
            header.hostname = host.to_owned();
            text = rest;
        }
    }

    let tag_len =
        text.bytes().take_while(|b| b.is_ascii_graphic() && !matches!(b, b':' | b'[' | b'"' | b'=')).count();
    let (name, after) = text.split_at(tag_len);
    let (proc_id, after) =
        after.strip_prefix('[').and_then(|inside| inside.split_once(']')).unwrap_or(("", after));

    if let Some(content) = after.strip_prefix(':')
        && !name.is_empty()
    {
        header.app_name = name.to_owned();
        header.proc_id = proc_id.to_owned();
        // What only resembles a tag stays in the text, as in `ValueError: bad` and `CEF:0|Vendor`.
        if !proc_id.is_empty() || (has_time && content.starts_with(' ')) {
            text = content.strip_prefix(' ').unwrap_or(content);
        }
    }
    Message { header, text }
}

/// Returns the length of what may be a leading `Mmm dd hh:mm:ss`, or the RFC 3339 time that relays put in its place.
fn time_len(text: &str) -> Option<usize> {
    let is_time = matches!(
        text.as_bytes(),
        [b'A'..=b'Z', _, _, b' ', ..] | [_, _, _, _, b'-', _, _, b'-', _, _, b'T', ..]
    );
    if !is_time {
        return None;
    }

    let colon = text.bytes().take("Mmm dd yyyy hh:".len()).position(|byte| byte == b':')?;
    Some(colon + text[colon..].find(' ')?)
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
            (r#"<13>{"a": 1}"#, r#"||||{"a": 1}"#),
        ] {
            let Message { header, text } = parse(message).unwrap();
            let time = header.timestamp.map(rfc3339::format_seconds).unwrap_or_default();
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
