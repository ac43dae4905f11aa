//! The payload of Slack's [incoming webhooks](https://docs.slack.dev/messaging/sending-messages-using-incoming-webhooks).
//!
//! Slack shows the `blocks`. Compatible servers, and Slack's own pop-ups, show the `text`. Names and annotations can
//! hold any log text, so they appear only where no markup applies: in plain text and preformatted elements of the
//! blocks, and in code spans of the text. They are also [defused](defuse), for servers that look for mentions anywhere.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use skald_model::ansi;

use super::message::Message;
use crate::outbox::Notification;

/// Slack's [limits](https://docs.slack.dev/reference/block-kit/blocks) are 150 characters in a header, 3,000 in a
/// section, and 50 blocks. It recommends 4,000 for the text, and refuses blocks of about 13,000 together.
const MAX_TITLE_CHARS: usize = 140;
const MAX_SUMMARY_CHARS: usize = 200;
const MAX_DESCRIPTION_CHARS: usize = 700;
const MAX_LINE_CHARS: usize = 300;
const MAX_LINES: usize = 3;
const MAX_LINK_CHARS: usize = 1500;
/// Notifications are shown while their text stays within this length. The others are counted.
const MAX_SHOWN_CHARS: usize = 3400;
const MAX_SHOWN: usize = 10;
/// A message with more notifications shows only their summaries.
const MAX_DETAILED: usize = 3;

/// Invisible, and allows no line break.
const WORD_JOINER: char = '\u{2060}';

/// What a message shows. All text is defused.
struct Layout {
    title: String,
    items: Vec<Item>,
    /// The number of alerts that are not among the items.
    others: u64,
    others_link: String,
}

/// What a message shows of one notification.
struct Item {
    /// The summary, then the lines of the description.
    text: Vec<String>,
    lines: Vec<String>,
    link: String,
}

pub(super) fn payload(message: &Message) -> Value {
    let layout = Layout::new(message);
    let mut blocks = vec![json!({ "type": "header", "text": plain_text(&layout.title) })];
    for Item { text, lines, link } in &layout.items {
        blocks.push(json!({ "type": "section", "text": plain_text(&text.join("\n")) }));
        if !lines.is_empty() {
            let code = json!({ "type": "text", "text": lines.join("\n") });
            let preformatted = json!({ "type": "rich_text_preformatted", "elements": [code] });
            blocks.push(json!({ "type": "rich_text", "elements": [preformatted] }));
        }
        blocks.push(context(&link_markup(link, "Open in Skald")));
    }
    blocks.push(context(&layout.footer(&message.id)));

    json!({ "text": layout.to_text(&message.id), "blocks": blocks, "unfurl_links": false, "unfurl_media": false })
}

/// Returns the message in Slack's markup.
pub(super) fn text(message: &Message) -> String {
    Layout::new(message).to_text(&message.id)
}

impl Layout {
    fn new(message: &Message) -> Self {
        let is_detailed = message.notifications.len() <= MAX_DETAILED;
        let mut items = Vec::new();
        let mut chars = 0;
        for notification in message.notifications.iter().take(MAX_SHOWN) {
            let link = Some(message.link(notification)).filter(|link| link.len() <= MAX_LINK_CHARS);
            let item = Item::new(notification, link.unwrap_or_else(|| message.alerts_link()), is_detailed);
            chars += item.to_text().chars().count();
            if chars > MAX_SHOWN_CHARS && !items.is_empty() {
                break;
            }
            items.push(item);
        }

        Self {
            title: defuse(&title(message), MAX_TITLE_CHARS),
            others: message.count() - items.len() as u64,
            others_link: message.alerts_link(),
            items,
        }
    }

    fn to_text(&self, id: &str) -> String {
        let mut parts = vec![format!("*Skald* {}", code_span(&self.title))];
        parts.extend(self.items.iter().map(Item::to_text));
        parts.push(self.footer(id));
        parts.join("\n")
    }

    fn footer(&self, id: &str) -> String {
        if self.others == 0 {
            return format!("ID {id}");
        }
        format!("{} · ID {id}", link_markup(&self.others_link, &format!("and {} more", self.others)))
    }
}

impl Item {
    fn new(notification: &Notification, link: String, is_detailed: bool) -> Self {
        let mut item =
            Self { text: vec![defuse(&notification.summary(), MAX_SUMMARY_CHARS)], lines: vec![], link };
        if !is_detailed {
            return item;
        }

        let nonblank_lines = |name: &str| {
            let text = notification.annotations.get(name).map_or("", String::as_str);
            text.lines().filter(|line| !line.trim().is_empty())
        };
        let mut room = MAX_DESCRIPTION_CHARS;
        for line in nonblank_lines("description") {
            if room < MAX_SUMMARY_CHARS / 2 {
                break;
            }
            let line = defuse(line, room.min(MAX_DESCRIPTION_CHARS / 2));
            // Each line also takes its markup.
            room = room.saturating_sub(line.chars().count() + "``\n".len());
            item.text.push(line);
        }

        item.lines.extend(nonblank_lines("lines").take(MAX_LINES).map(|line| defuse(line, MAX_LINE_CHARS)));
        item
    }

    fn to_text(&self) -> String {
        let mut parts: Vec<_> = self.text.iter().chain(&self.lines).map(|text| code_span(text)).collect();
        parts.push(link_markup(&self.link, "Open in Skald"));
        parts.join("\n")
    }
}

/// Returns the rule's name, or for several alerts, such a text as `12 alerts: RunFailed (11), NodeSuspect (1)`.
fn title(message: &Message) -> String {
    let mut counts = BTreeMap::<&str, u64>::new();
    for notification in &message.notifications {
        *counts.entry(&notification.rule).or_default() += notification.count();
    }
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));

    match counts[..] {
        [(rule, 1)] => rule.to_owned(),
        [(rule, count)] => format!("{count} alerts: {rule}"),
        _ => {
            let rules: Vec<_> = counts.iter().map(|(rule, count)| format!("{rule} ({count})")).collect();
            format!("{} alerts: {}", message.count(), rules.join(", "))
        }
    }
}

/// Returns `text` as one line that is not empty, and has no mention, URL, control character or backtick. It has at most
/// `max_chars` characters, also after [`code_span`] has escaped it.
fn defuse(text: &str, max_chars: usize) -> String {
    let mut defused = String::new();
    let mut length = 0;
    let plain = ansi::plain_text(text);
    let mut chars = plain.trim().chars().peekable();
    while let Some(c) = chars.next() {
        let next = chars.peek().copied().unwrap_or(' ');
        let starts_markup = match c {
            '@' | '<' => !next.is_whitespace(),
            ':' => next == '/',
            ']' => next == '(',
            '.' => defused.len() >= 3 && defused.as_bytes()[defused.len() - 3..].eq_ignore_ascii_case(b"www"),
            _ => false,
        };

        length += escape(c).map_or(1, str::len) + usize::from(starts_markup);
        if length >= max_chars {
            defused.push('…');
            break;
        }

        let changes_direction = matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        defused.push(match c {
            '`' => '\'',
            _ if c.is_control() || c.is_whitespace() || changes_direction => ' ',
            _ => c,
        });
        if starts_markup {
            defused.push(WORD_JOINER);
        }
    }
    if defused.trim().is_empty() { "…".to_owned() } else { defused }
}

/// Returns the [escape](https://docs.slack.dev/messaging/formatting-message-text#escaping) of a control character.
fn escape(c: char) -> Option<&'static str> {
    match c {
        '&' => Some("&amp;"),
        '<' => Some("&lt;"),
        '>' => Some("&gt;"),
        _ => None,
    }
}

fn code_span(defused: &str) -> String {
    let mut span = String::from('`');
    for c in defused.trim().chars() {
        match escape(c) {
            Some(escaped) => span.push_str(escaped),
            None => span.push(c),
        }
    }
    span + "`"
}

fn link_markup(url: &str, label: &str) -> String {
    format!("<{url}|{label}>")
}

fn plain_text(text: &str) -> Value {
    json!({ "type": "plain_text", "text": text, "emoji": false })
}

/// Returns a block of small print. `markup` must hold no log text.
fn context(markup: &str) -> Value {
    json!({ "type": "context", "elements": [{ "type": "mrkdwn", "text": markup, "verbatim": true }] })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skald_model::TenantId;

    use super::*;
    use crate::channels::WebUi;

    const UI: &str = "https://skald.example.com";

    fn message(count: usize, text: &str) -> Message {
        let notification = |index: usize| Notification {
            id: format!("{index:032x}"),
            rule: text.to_owned(),
            annotations: ["summary", "description", "lines"]
                .map(|name| (name.to_owned(), text.to_owned()))
                .into(),
            view: format!("query={text}"),
            ..Notification::default()
        };
        let ui = WebUi { url: UI.to_owned(), is_multi_tenant: true };
        Message::new(&TenantId::new("t").unwrap(), "c", (0..count).map(notification).collect(), &ui)
    }

    fn hostile_text() -> impl Strategy<Value = String> {
        let pieces = [
            "<!channel>",
            "<@U1>",
            "@here",
            "<https://evil.example|x>",
            "https://evil.example",
            "[x](//evil.example)",
            "www.evil.example",
            "`",
            "```",
            "*",
            "&",
            ">",
            "\n",
            "\r",
            "\u{2028}",
            " ",
            "é",
            "&tenant=other",
        ];
        let run = (prop::sample::select(pieces.to_vec()), prop_oneof![Just(1), 1..400usize]);
        prop::collection::vec(run, 0..8)
            .prop_map(|runs| runs.iter().map(|(piece, times)| piece.repeat(*times)).collect())
    }

    fn chars(value: &Value) -> usize {
        value.as_str().unwrap().chars().count()
    }

    proptest! {
        #[test]
        fn payload_is_within_the_limits_of_slack(text in hostile_text(), count in 1..14usize) {
            let payload = payload(&message(count, &text));
            let blocks = payload["blocks"].as_array().unwrap();
            prop_assert!(blocks.len() <= 50 && chars(&payload["text"]) <= 4000);
            prop_assert!(payload["blocks"].to_string().chars().count() <= 12_000);

            for block in blocks {
                let (text, limit) = match block["type"].as_str().unwrap() {
                    "header" => (&block["text"]["text"], 150),
                    "section" => (&block["text"]["text"], 3000),
                    "context" => (&block["elements"][0]["text"], 3000),
                    _ => (&block["elements"][0]["elements"][0]["text"], 3000),
                };
                prop_assert!((1..=limit).contains(&chars(text)), "{block}");
            }
        }

        #[test]
        fn log_text_cannot_mention_link_or_format(text in hostile_text(), count in 1..6usize) {
            let payload = payload(&message(count, &text));
            let all = payload.to_string();
            for injection in ["<!", "<@", "@here", "://evil", "](", "<https://e"] {
                prop_assert!(!all.contains(injection), "{injection} in {all}");
            }

            // Apart from the title, each line is one code span, one of Skald's links, or the ID.
            for line in payload["text"].as_str().unwrap().trim_start_matches("*Skald* ").lines() {
                let is_code = line.starts_with('`') && line.ends_with('`') && line.matches('`').count() == 2;
                let is_link = line.starts_with(&format!("<{UI}/?tenant=t&")) && line.matches(['<', '|', '>']).count() == 3;
                prop_assert!(is_code || !line.contains("&tenant="), "{line}");
                prop_assert!((is_code && !line.contains(['<', '>'])) || is_link || line.starts_with("ID "), "{line}");
            }
        }
    }

    #[test]
    fn storm_is_summarized() {
        let text = text(&message(500, "RunFailed"));
        assert!(text.starts_with("*Skald* `500 alerts: RunFailed`"), "{text}");
        assert!(text.contains("|and 490 more>"), "{text}");
    }
}
