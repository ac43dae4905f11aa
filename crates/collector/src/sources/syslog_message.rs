//! Best-effort parsers for RFC 5424 and RFC 3164 syslog messages.

use chrono_tz::Tz;
use skald_gotext::layout;
use skald_model::Timestamp;
use skald_model::rfc3339;

const SEVERITIES: [&str; 8] =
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

/// A parsed syslog message. Absent header fields are empty.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct SyslogMessage {
    pub(super) severity: &'static str,
    pub(super) facility: &'static str,
    pub(super) timestamp: Option<Timestamp>,
    pub(super) hostname: String,
    pub(super) app_name: String,
    pub(super) proc_id: String,
    pub(super) msg_id: String,
    /// The SD-ID, name and value of each structured data parameter.
    pub(super) structured_data: Vec<(String, String, String)>,
    pub(super) text: String,
}

/// Parses the `<PRI>` prefix. Returns a message with severity and facility set, and the remaining input.
fn parse_priority(text: &str) -> Option<(SyslogMessage, &str)> {
    let (priority, rest) = text.strip_prefix('<')?.split_once('>')?;
    let priority: usize = priority.parse().ok().filter(|_| priority.len() <= 3)?;
    // The priority is `facility * 8 + severity`.
    let facility = FACILITIES.get(priority / 8)?;
    Some((SyslogMessage { severity: SEVERITIES[priority % 8], facility, ..SyslogMessage::default() }, rest))
}

/// Parses an RFC 5424 message. Returns `None` if it is malformed.
pub(super) fn parse_rfc5424(text: &str) -> Option<SyslogMessage> {
    let (mut message, rest) = parse_priority(text)?;
    let (version, mut rest) = rest.split_once(' ')?;
    if version.is_empty() || !version.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let mut next_field = || {
        let (field, after) = rest.split_once(' ').unwrap_or((rest, ""));
        rest = after;
        if field == "-" { String::new() } else { field.to_owned() }
    };
    message.timestamp = rfc3339::parse(next_field().as_bytes());
    (message.hostname, message.app_name) = (next_field(), next_field());
    (message.proc_id, message.msg_id) = (next_field(), next_field());
    let rest = match rest.strip_prefix('-') {
        Some(after) => after,
        None => parse_structured_data(rest, &mut message.structured_data)?,
    };
    message.text = rest.strip_prefix(' ').unwrap_or(rest).trim_start_matches('\u{feff}').to_owned();
    Some(message)
}

/// Parses `[id name="value" …]…` into `parameters`, and returns the remaining input.
fn parse_structured_data<'t>(
    mut text: &'t str,
    parameters: &mut Vec<(String, String, String)>,
) -> Option<&'t str> {
    while let Some(element) = text.strip_prefix('[') {
        let end = element.find([' ', ']'])?;
        let (id, mut rest) = element.split_at(end);
        loop {
            rest = rest.trim_start_matches(' ');
            if let Some(after) = rest.strip_prefix(']') {
                text = after;
                break;
            }
            let (name, after) = rest.split_once("=\"")?;
            let mut value = String::new();
            let mut escaped = false;
            let mut end = None;
            for (index, c) in after.char_indices() {
                match c {
                    _ if escaped => {
                        if !matches!(c, '"' | '\\' | ']') {
                            value.push('\\');
                        }
                        value.push(c);
                        escaped = false;
                    }
                    '\\' => escaped = true,
                    '"' => {
                        end = Some(index + 1);
                        break;
                    }
                    c => value.push(c),
                }
            }
            parameters.push((id.to_owned(), name.to_owned(), value));
            rest = &after[end?..];
        }
    }
    Some(text)
}

/// Parses an RFC 3164 message. Its timestamp has no year or time zone, so it is assumed to be in UTC.
pub(super) fn parse_rfc3164(text: &str, now: Timestamp) -> Option<SyslogMessage> {
    let (mut message, mut rest) = parse_priority(text)?;
    // The timestamp has a fixed width: `Mmm dd hh:mm:ss`.
    if let Some(time) = rest.get(..15) {
        message.timestamp = parse_time_without_year(time, now);
        if message.timestamp.is_some() {
            rest = rest[15..].trim_start_matches(' ');
            let (host, after) = rest.split_once(' ').unwrap_or((rest, ""));
            message.hostname = host.to_owned();
            rest = after;
        }
    }
    let tag_len = rest.bytes().take_while(|b| b.is_ascii_graphic() && !matches!(b, b':' | b'[')).count();
    let (name, after) = rest.split_at(tag_len);
    let (proc_id, after) = match after.strip_prefix('[').and_then(|inside| inside.split_once(']')) {
        Some((proc_id, after)) => (proc_id, after),
        None => ("", after),
    };
    if let Some(content) = after.strip_prefix(':').filter(|_| !name.is_empty()) {
        (message.app_name, message.proc_id) = (name.to_owned(), proc_id.to_owned());
        rest = content.strip_prefix(' ').unwrap_or(content);
    }
    message.text = rest.to_owned();
    Some(message)
}

/// Returns the latest time that matches `Mmm dd hh:mm:ss` and is at most a day ahead. That allows for the
/// sender's time zone, which on New Year's Eve may already be in the next year.
fn parse_time_without_year(text: &str, now: Timestamp) -> Option<Timestamp> {
    let latest = now + 86_400 * skald_model::time::SECOND;
    let year: i32 =
        layout::format(&skald_gotext::Time::from_nanos(i128::from(latest)), "2006").parse().ok()?;
    [year, year - 1].into_iter().find_map(|year| {
        let time = layout::parse("2006 Jan _2 15:04:05", &format!("{year} {text}"), Tz::UTC)?;
        Timestamp::try_from(time.unix_nanos()).ok().filter(|time| *time <= latest)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_rfc5424_with_structured_data() {
        let text = r#"<165>1 2024-01-01T00:00:00.003Z web01 nginx 812 ID47 [a@1 x="1" y="q \"z\""][b] first"#;
        let message = parse_rfc5424(text).unwrap();
        assert_eq!((message.severity, message.facility), ("notice", "local4"));
        assert_eq!(message.timestamp, rfc3339::parse(b"2024-01-01T00:00:00.003Z"));
        assert_eq!([&message.hostname, &message.proc_id, &message.text], ["web01", "812", "first"]);
        assert_eq!(message.structured_data[1], ("a@1".into(), "y".into(), "q \"z\"".into()));
        assert_eq!(parse_rfc5424("<191>1 - - - - - - third").unwrap().text, "third");
        for garbage in ["", "<", "<1>", "<999>1 - - - - - - x", "<13>1 - - - - - [a x=", "hello"] {
            assert_eq!(parse_rfc5424(garbage), None, "{garbage}");
        }
    }

    #[test]
    fn infers_year_in_every_season() {
        for (now, text, expected) in [
            ("2024-11-15T00:00:00Z", "Dec  1 10:00:00", "2023-12-01T10:00:00Z"),
            ("2024-11-15T00:00:00Z", "Nov 15 10:00:00", "2024-11-15T10:00:00Z"),
            ("2024-12-31T23:00:00Z", "Jan  1 01:00:00", "2025-01-01T01:00:00Z"),
            ("2024-12-31T23:00:00Z", "Dec 31 22:00:00", "2024-12-31T22:00:00Z"),
            ("2025-03-01T00:00:00Z", "Feb 29 10:00:00", "2024-02-29T10:00:00Z"),
        ] {
            let time = |text: &str| rfc3339::parse(text.as_bytes());
            assert_eq!(parse_time_without_year(text, time(now).unwrap()), time(expected), "{now} {text}");
        }
    }

    #[test]
    fn parses_rfc3164_with_tag() {
        let now = rfc3339::parse(b"2024-01-02T00:00:00Z").unwrap();
        let message = parse_rfc3164("<34>Dec 31 22:14:15 db su[42]: 'su root' failed", now).unwrap();
        assert_eq!(message.timestamp, rfc3339::parse(b"2023-12-31T22:14:15Z"));
        assert_eq!([&message.hostname, &message.app_name, &message.proc_id], ["db", "su", "42"]);
        assert_eq!(message.text, "'su root' failed");
        assert_eq!(parse_rfc3164("<13>no header at all", now).unwrap().text, "no header at all");
    }
}
