//! The payloads of services other than Slack. Log text appears only where no markup applies.

use anyhow::anyhow;
use base64::Engine as _;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue};
use serde_json::{Value, json};
use skald_gotext::{
    Arguments, Budget, Call, Function, FunctionResult, Functions, Host, Meter, Parameter, Template,
    TemplateError, functions,
};
use skald_model::rfc3339;

use super::layout::Layout;
use super::message::Message;
use super::slack;
use crate::outbox::Notification;

const DISCORD_CHARS: usize = 2000;
const DISCORD_SUPPRESS_EMBEDS: u8 = 1 << 2;
const MATTERMOST_CHARS: usize = 16_383;
/// Teams takes about 28 KB, which it counts in UTF-16.
const TEAMS_BYTES: usize = 13_000;
/// From this size on, ntfy makes a message an attachment.
const NTFY_BYTES: usize = 4096;

const FUNCTIONS: Functions = Functions(&[
    functions::GO,
    functions::PROMETHEUS,
    &[Function::from_host("toJson", 1, 1, &[Parameter::Text])],
]);
const BUDGET: Budget = Budget { steps: 1 << 20, depth: 50, bytes: 16 << 20 };

/// The body of a request, and the headers that go with it.
#[derive(Default)]
pub(super) struct Payload {
    pub(super) headers: HeaderMap,
    pub(super) body: Vec<u8>,
}

impl From<Value> for Payload {
    fn from(json: Value) -> Self {
        Self { body: json.to_string().into(), ..Self::default() }
    }
}

/// Returns the JSON object with all notifications.
pub(super) fn webhook(message: &Message) -> Value {
    let alert = |notification: &Notification| {
        json!({
            "id": notification.id,
            "name": notification.rule,
            "fired_at": rfc3339::format(notification.fired_at),
            "value": notification.value,
            "labels": notification.labels,
            "annotations": notification.annotations,
            "link": message.link(notification),
        })
    };
    json!({
        "id": message.id,
        "tenant": message.tenant.as_str(),
        "channel": message.channel,
        "text": slack::text(message),
        "count": message.count(),
        "alerts": message.notifications.iter().map(alert).collect::<Vec<_>>(),
    })
}

/// See [Execute Webhook](https://discord.com/developers/docs/resources/webhook#execute-webhook).
pub(super) fn discord(message: &Message) -> Value {
    json!({ "content": markdown(message, DISCORD_CHARS), "allowed_mentions": { "parse": [] }, "flags": DISCORD_SUPPRESS_EMBEDS })
}

/// See [Incoming webhooks](https://developers.mattermost.com/integrate/webhooks/incoming/).
pub(super) fn mattermost(message: &Message) -> Value {
    json!({ "text": markdown(message, MATTERMOST_CHARS) })
}

fn markdown(message: &Message, max_chars: usize) -> String {
    let code = |text: &str| format!("`{}`", text.trim());
    let render = |layout: &Layout| {
        format!("**Skald** {}\n{}", code(&layout.title), layout.to_text(code, markdown_link))
    };
    render(&Layout::new(message, |layout| render(layout).encode_utf16().count() <= max_chars))
}

fn markdown_link(url: &str, label: &str) -> String {
    format!("[{label}]({url})")
}

/// An [Adaptive Card](https://learn.microsoft.com/en-us/connectors/teams/#microsoft-teams-webhook), for a workflow's webhook.
pub(super) fn teams(message: &Message) -> Value {
    let card =
        adaptive_card(&Layout::new(message, |layout| adaptive_card(layout).to_string().len() <= TEAMS_BYTES));
    json!({ "type": "message", "attachments": [{ "contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": null, "content": card }] })
}

fn adaptive_card(layout: &Layout) -> Value {
    // Unlike a `TextBlock`, a `TextRun` has no Markdown.
    let plain = |run: Value| json!({ "type": "RichTextBlock", "spacing": "small", "inlines": [run] });
    let small = |markdown: String| json!({ "type": "TextBlock", "text": markdown, "size": "small", "spacing": "small", "wrap": true });

    let color = if layout.is_good_news { "good" } else { "attention" };
    let mut body =
        vec![plain(json!({ "type": "TextRun", "text": layout.title, "size": "large", "color": color }))];
    for item in &layout.items {
        body.push(plain(json!({ "type": "TextRun", "text": item.text[0], "weight": "bolder" })));
        body.extend(item.text[1..].iter().map(|text| plain(json!({ "type": "TextRun", "text": text }))));
        body.extend(
            item.lines
                .iter()
                .map(|text| plain(json!({ "type": "TextRun", "text": text, "fontType": "monospace" }))),
        );
        body.extend(item.links(markdown_link).map(small));
    }
    body.push(small(layout.footer(markdown_link)));
    json!({ "$schema": "http://adaptivecards.io/schemas/adaptive-card.json", "type": "AdaptiveCard", "version": "1.2", "body": body })
}

/// See [Publishing](https://docs.ntfy.sh/publish/).
pub(super) fn ntfy(message: &Message) -> Payload {
    let layout = Layout::new(message, |layout| plain_text(layout).len() < NTFY_BYTES);
    let title = format!("=?UTF-8?B?{}?=", base64::engine::general_purpose::STANDARD.encode(&layout.title));
    let link = layout.items.first().and_then(|item| item.link.as_deref()).unwrap_or(&layout.link);
    let tag = if layout.is_good_news { "white_check_mark" } else { "warning" };

    let mut headers =
        HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"))]);
    for (name, value) in [("title", title.as_str()), ("click", link), ("tags", tag)] {
        if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
            headers.insert(name, value);
        }
    }
    Payload { headers, body: plain_text(&layout).into() }
}

fn plain_text(layout: &Layout) -> String {
    layout.to_text(str::to_owned, |url, label| format!("{label}: {url}"))
}

pub(super) fn parse_template(text: &str) -> anyhow::Result<Template> {
    Template::parse("template", text, FUNCTIONS).map_err(|error| anyhow!("{error}"))
}

/// Executes a channel's template on the fields of the webhook's JSON. Its `text` is plain, and it also has a `title`.
pub(super) fn templated(message: &Message, template: &Template) -> Result<Payload, TemplateError> {
    let layout = Layout::new(message, |layout| plain_text(layout).len() + layout.title.len() < NTFY_BYTES);
    let mut data = webhook(message);
    data["text"] = plain_text(&layout).into();
    data["title"] = layout.title.into();

    let mut payload = Payload::default();
    template.execute(
        &skald_gotext::Value::from_json(data)?,
        message,
        &mut Meter::new(BUDGET),
        &mut payload.body,
    )?;
    Ok(payload)
}

impl Host for Message {
    fn now(&self) -> i64 {
        self.notifications.last().map_or(0, |notification| notification.fired_at)
    }

    fn call<'a>(
        &'a self,
        _: &'static str,
        _: &mut Call<'_>,
        arguments: Arguments<'_, 'a>,
    ) -> FunctionResult<'a> {
        Ok(skald_gotext::Value::text(json!(arguments.text(0)).to_string()))
    }
}
