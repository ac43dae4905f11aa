//! The payload of Slack's [incoming webhooks](https://docs.slack.dev/messaging/sending-messages-using-incoming-webhooks).
//!
//! Slack shows the `blocks`. Compatible servers, and Slack's own pop-ups, show the `text`. Names and annotations can
//! hold any log text, so they appear only where no markup applies: in plain text and preformatted elements of the
//! blocks, and in code spans of the text. They are also defused, for servers that look for mentions anywhere.

use serde_json::{Value, json};

use super::layout::{Item, Layout, escape};
use super::message::Message;

/// Slack's [limits](https://docs.slack.dev/reference/block-kit/blocks). It recommends 4,000 characters for the text.
const MAX_TEXT_CHARS: usize = 4000;
const MAX_BLOCK_CHARS: usize = 3000;
const MAX_BLOCKS: usize = 50;

pub(super) fn payload(message: &Message) -> Value {
    let layout = Layout::new(message, fits);
    json!({ "text": to_text(&layout), "blocks": blocks(&layout), "unfurl_links": false, "unfurl_media": false })
}

/// Returns the message in Slack's markup.
pub(super) fn text(message: &Message) -> String {
    to_text(&Layout::new(message, fits))
}

fn fits(layout: &Layout) -> bool {
    let blocks = blocks(layout);
    to_text(layout).chars().count() <= MAX_TEXT_CHARS
        && blocks.len() <= MAX_BLOCKS
        && blocks.iter().all(|block| block.to_string().chars().count() <= MAX_BLOCK_CHARS)
}

fn blocks(layout: &Layout) -> Vec<Value> {
    let mut blocks = vec![json!({ "type": "header", "text": plain_text(&layout.title) })];
    for item @ Item { text, lines, .. } in &layout.items {
        blocks.push(json!({ "type": "section", "text": plain_text(&text.join("\n")) }));
        if !lines.is_empty() {
            let code = json!({ "type": "text", "text": lines.join("\n") });
            let preformatted = json!({ "type": "rich_text_preformatted", "elements": [code] });
            blocks.push(json!({ "type": "rich_text", "elements": [preformatted] }));
        }
        blocks.extend(item.links(link_markup).map(|links| context(&links)));
    }
    blocks.push(context(&layout.footer(link_markup)));
    blocks
}

fn to_text(layout: &Layout) -> String {
    format!("*Skald* {}\n{}", code_span(&layout.title), layout.to_text(code_span, link_markup))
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
    use crate::channels::{WebUi, formats};
    use crate::outbox::Notification;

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
        fn other_payloads_are_within_their_limits(text in hostile_text(), count in 1..30usize) {
            let message = message(count, &text);
            let content = formats::discord(&message)["content"].as_str().unwrap().to_owned();
            prop_assert!(content.encode_utf16().count() <= 2000 && content.lines().count() > 2);
            prop_assert!(chars(&formats::mattermost(&message)["text"]) <= 16_383);
            prop_assert!(formats::teams(&message).to_string().len() <= 28_000);
            prop_assert!(formats::ntfy(&message).body.len() < 4096);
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
        assert!(text.starts_with("*Skald* `t: 500 alerts: RunFailed`"), "{text}");
        assert!(text.contains("|and 480 more>"), "{text}");
    }

    #[test]
    fn the_rarest_cause_comes_first() {
        let mut message = message(41, "Cause: a typo");
        message.notifications[40].annotate("description", "Cause: ECC error");
        let text = text(&message);
        assert_eq!(text.lines().nth(2), Some("`Cause: ECC error`"));
        assert_eq!(text.matches("Open in Skald").count(), 2);
    }
}
