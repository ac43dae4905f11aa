//! Chooses what a message shows, in any format: one item for each cause, the rarest first.

use std::collections::{BTreeMap, BTreeSet};

use skald_model::ansi;
use url::Url;

use super::links::{TOOLS, plain_web_page};
use super::message::Message;
use crate::outbox::{LOSS_ANNOTATION, Notification};

const MAX_TITLE_CHARS: usize = 140;
const MAX_SUMMARY_CHARS: usize = 200;
const MAX_LINE_CHARS: usize = 300;
const MAX_LINES: usize = 3;
const MAX_DESCRIPTION_LINES: usize = 15;
const MAX_ITEMS: usize = 20;
/// A message with more causes shows only the first lines of each.
const MAX_DETAILED: usize = 3;
const LINK_ADVICE: &str = "If the links do not open from your machine, set ruler.ui_url · ";
/// Invisible, and allows no line break.
const WORD_JOINER: char = '\u{2060}';

/// What a message shows. All text is [defused](defuse).
pub(super) struct Layout {
    pub(super) title: String,
    pub(super) is_good_news: bool,
    pub(super) items: Vec<Item>,
    /// The number of alerts that are not among the items.
    others: u64,
    /// The page that lists all.
    pub(super) link: String,
    /// What to do if the links do not open, or empty.
    link_advice: &'static str,
    pub(super) id: String,
}

/// What a message shows of one cause.
pub(super) struct Item {
    /// The summary, then the lines of the description.
    pub(super) text: Vec<String>,
    pub(super) lines: Vec<String>,
    pub(super) link: Option<String>,
    /// The pages of its run in other tools, which are shown with `link`.
    tool_pages: Vec<(&'static str, Url)>,
    alerts: u64,
}

impl Layout {
    /// Returns the fullest layout that `fits`.
    pub(super) fn new(message: &Message, fits: impl Fn(&Self) -> bool) -> Self {
        let causes = causes(message);
        let is_good_news = message.notifications.iter().all(|notification| notification.is_good_news);
        let items: Vec<_> = causes.iter().take(MAX_ITEMS).map(|alike| Item::new(message, alike)).collect();
        let mut layout = Self {
            title: if is_good_news {
                "News of runs".to_owned()
            } else {
                defuse(&title(message), MAX_TITLE_CHARS)
            },
            is_good_news,
            others: message.count() - items.iter().map(|item| item.alerts).sum::<u64>(),
            items,
            link: message.ui.link(&message.tenant, ""),
            link_advice: if message.ui.is_internal() { LINK_ADVICE } else { "" },
            id: message.id.clone(),
        };

        if causes.len() > MAX_DETAILED || !fits(&layout) {
            layout.items.iter_mut().for_each(Item::abridge);
        }
        for index in (0..layout.items.len()).rev() {
            if !fits(&layout) {
                layout.items[index].link = None;
            }
        }
        while !fits(&layout)
            && let Some(item) = layout.items.pop()
        {
            layout.others += item.alerts;
        }
        layout
    }

    /// Returns the label for [`Self::link`], if that shows more.
    pub(super) fn more(&self) -> Option<String> {
        if self.others > 0 {
            return Some(format!("and {} more", self.others));
        }
        self.items
            .iter()
            .any(|item| item.link.is_none() || item.alerts > 1)
            .then(|| "See all in Skald".to_owned())
    }

    /// Returns the items and the footer, a line each. `quote` marks up log text, and `link` a URL with its label.
    pub(super) fn to_text(
        &self,
        quote: impl Fn(&str) -> String,
        link: impl Fn(&str, &str) -> String,
    ) -> String {
        let mut parts = Vec::new();
        for item in &self.items {
            parts.extend(item.text.iter().chain(&item.lines).map(|text| quote(text)));
            parts.extend(item.links(&link));
        }
        parts.push(self.footer(link));
        parts.join("\n")
    }

    pub(super) fn footer(&self, link: impl Fn(&str, &str) -> String) -> String {
        let more = self.more().map(|label| link(&self.link, &label) + " · ");
        format!("{}{}ID {}", more.unwrap_or_default(), self.link_advice, self.id)
    }
}

/// Groups the notifications by their cause. Problems come before repeats and good news, and each service or category gets a place before
/// any gets a second.
fn causes(message: &Message) -> Vec<Vec<&Notification>> {
    let mut by_cause = BTreeMap::<_, Vec<_>>::new();
    let time = |notification: &Notification| notification.reference.map(|reference| reference.last);
    let is_outdated = |good: &Notification| {
        message.notifications.iter().any(|later| time(later) > time(good) && subject(later) == subject(good))
    };
    for notification in message.notifications.iter().filter(|each| !(each.is_good_news && is_outdated(each)))
    {
        let stated =
            nonblank_lines(notification, "description").next().filter(|line| line.starts_with("Cause: "));
        let cause = if notification.cause.is_empty() {
            stated.unwrap_or(&notification.id)
        } else {
            &notification.cause
        };
        by_cause.entry(cause).or_default().push(notification);
    }

    let mut causes: Vec<_> = by_cause.into_values().collect();
    causes.sort_by_cached_key(|alike| {
        let count: u64 = alike.iter().map(|each| each.reference.map_or(1, |reference| reference.count)).sum();
        (
            alike[0].is_good_news,
            alike[0].reference.is_some_and(|reference| reference.is_digest()),
            count,
            alike[0].fired_at,
        )
    });

    let mut turns = BTreeMap::<_, usize>::new();
    let mut ranked = Vec::new();
    for alike in causes {
        let turn =
            turns.entry(["category", "service_name"].map(|name| alike[0].labels.get(name))).or_default();
        *turn += 1;
        ranked.push((*turn, alike));
    }
    ranked.sort_by_key(|(turn, alike)| (alike[0].is_good_news, *turn));
    ranked.into_iter().map(|(_, alike)| alike).collect()
}

impl Item {
    fn new(message: &Message, alike: &[&Notification]) -> Self {
        // Only one of the runs with a cause says how often that was seen.
        let is_counted =
            |each: &&&Notification| nonblank_lines(each, "description").any(|line| line.starts_with("Seen "));
        let first = alike.iter().find(is_counted).unwrap_or(&alike[0]);
        let mut summary = first.summary();
        // Two subscriptions may tell of one run.
        let mut named = BTreeSet::from([subject(first)]);
        let name = |other: &Notification| match other.labels.get("command_id") {
            Some(command) if other.labels.get("run_key") == first.labels.get("run_key") => {
                Some(format!("command {command}"))
            }
            _ => other.labels.get("run").cloned(),
        };
        let others: Vec<_> = alike
            .iter()
            .filter(|other| named.insert(subject(other)))
            .filter_map(|other| name(other))
            .collect();
        if !others.is_empty() {
            summary += &format!(", like {} more: {}", others.len(), others.join(", "));
        }

        // An abridged item keeps its first line.
        let mut headline = defuse(&summary, MAX_SUMMARY_CHARS);
        if let Some(warning) = alike.iter().find_map(|each| each.annotations.get(LOSS_ANNOTATION)) {
            headline += &format!(" ({})", defuse(warning, MAX_LINE_CHARS));
        }

        let shown =
            |name, count| nonblank_lines(first, name).take(count).map(|line| defuse(line, MAX_LINE_CHARS));
        Self {
            text: [headline]
                .into_iter()
                .chain(shown("description", MAX_DESCRIPTION_LINES))
                .chain(Some(first.help_link.clone()).filter(|link| !link.is_empty()))
                .collect(),
            lines: shown("lines", MAX_LINES).collect(),
            link: Some(message.link(first)),
            tool_pages: TOOLS
                .into_iter()
                .filter_map(|(tool, name)| Some((tool, plain_web_page(first.annotations.get(name)?)?)))
                .collect(),
            alerts: alike.len() as u64,
        }
    }

    /// Returns its links as one line. `link` marks up a URL with its label. Those to other tools say where they lead.
    pub(super) fn links(&self, link: impl Fn(&str, &str) -> String) -> Option<String> {
        let mut line = link(self.link.as_ref()?, "Open in Skald");
        for (tool, url) in &self.tool_pages {
            line = format!("{line} · {}", link(url.as_str(), &format!("{tool} at {}", url.authority())));
        }
        Some(line)
    }

    fn abridge(&mut self) {
        self.text.truncate(if self.text.get(2).is_some_and(|line| line.starts_with("Verdict: ")) {
            3
        } else {
            2
        });
        self.lines.truncate(1);
    }
}

/// Returns the run and the command that `notification` is about.
fn subject(notification: &Notification) -> [Option<&String>; 3] {
    ["run_key", "run", "command_id"].map(|name| notification.labels.get(name))
}

fn nonblank_lines<'n>(
    notification: &'n Notification,
    annotation: &str,
) -> impl Iterator<Item = &'n str> + use<'n> {
    notification
        .annotations
        .get(annotation)
        .map_or("", String::as_str)
        .lines()
        .filter(|line| !line.trim().is_empty())
}

/// Returns the rule's name, or for several alerts, such a text as `12 alerts: RunFailed (11), NodeSuspect (1)`.
fn title(message: &Message) -> String {
    let mut counts = BTreeMap::<&str, u64>::new();
    for notification in &message.notifications {
        *counts.entry(&notification.rule).or_default() += notification.count();
    }
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));

    let title = match counts[..] {
        [(rule, 1)] => rule.to_owned(),
        [(rule, count)] => format!("{count} alerts: {rule}"),
        _ => {
            let rules: Vec<_> = counts.iter().map(|(rule, count)| format!("{rule} ({count})")).collect();
            format!("{} alerts: {}", message.count(), rules.join(", "))
        }
    };
    if message.ui.is_multi_tenant { format!("{}: {title}", message.tenant) } else { title }
}

/// Returns `text` as one line that is not empty, and has no mention, URL, control character or backtick. It has at most
/// `max_chars` characters, also after it is [escaped](escape).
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
pub(super) fn escape(c: char) -> Option<&'static str> {
    match c {
        '&' => Some("&amp;"),
        '<' => Some("&lt;"),
        '>' => Some("&gt;"),
        _ => None,
    }
}
