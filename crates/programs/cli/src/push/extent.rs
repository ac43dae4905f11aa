//! Tracks the labels and time range of the pushed entries, to suggest a query for them.

use std::time::Duration;

use skald_model::time::TimestampExt as _;
use skald_model::{Labels, TimeRange, Timestamp, rfc3339};

/// Stays within Loki's default `max_query_length`.
const MAX_QUERY_LENGTH: Duration = Duration::from_hours(30 * 24);

/// What all entries have in common. `None` before the first entry.
#[derive(Debug, Default)]
pub(super) struct Extent(Option<Bounds>);

#[derive(Debug)]
struct Bounds {
    oldest: Timestamp,
    newest: Timestamp,
    common_labels: Labels,
    /// The labels of the last entry. While they repeat, `common_labels` need not be recomputed.
    previous_labels: Labels,
}

impl Extent {
    pub(super) fn add(&mut self, timestamp: Timestamp, labels: &Labels) {
        let bounds = self.0.get_or_insert_with(|| Bounds {
            oldest: timestamp,
            newest: timestamp,
            common_labels: labels.clone(),
            previous_labels: labels.clone(),
        });
        bounds.oldest = bounds.oldest.min(timestamp);
        bounds.newest = bounds.newest.max(timestamp);

        if bounds.previous_labels != *labels {
            let common = bounds.common_labels.iter().filter(|(name, value)| labels.get(name) == Some(*value));
            bounds.common_labels = Labels::from_pairs(common);
            bounds.previous_labels = labels.clone();
        }
    }

    pub(super) fn time_range(&self) -> Option<TimeRange> {
        self.0.as_ref().map(|bounds| TimeRange::inclusive(bounds.oldest, bounds.newest))
    }

    /// Returns a message with a shell command that shows the entries, if there are any.
    pub(super) fn query_hint(&self) -> Option<String> {
        let Bounds { oldest, newest, common_labels, .. } = self.0.as_ref()?;
        let selector = if common_labels.is_empty() {
            r#"{service_name=~".+"}"#.to_owned()
        } else {
            common_labels.to_string()
        };

        let end = newest.plus(Duration::from_secs(1));
        let start = end.minus(MAX_QUERY_LENGTH).max(*oldest);
        let scope = if start == *oldest {
            "them".to_owned()
        } else {
            format!("their last 30 days (they start at {})", rfc3339::format_seconds(*oldest))
        };

        let from = rfc3339::format_seconds(start);
        let to = rfc3339::format_seconds(end);
        Some(format!(
            "to view {scope}: skald query {} --from {from} --to {to} --forward",
            shell_quote(&selector)
        ))
    }
}

/// Quotes `text` as one word for a POSIX shell.
pub(super) fn shell_quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use skald_model::time::{DAY, SECOND};

    use super::*;

    #[test]
    fn suggests_query_for_common_labels_and_time_range() {
        let mut extent = Extent::default();
        assert_eq!(extent.query_hint(), None);
        extent.add(5 * SECOND, &Labels::from_pairs([("job", "it's"), ("filename", "a")]));
        extent.add(SECOND + 1, &Labels::from_pairs([("job", "it's"), ("filename", "b")]));
        assert_eq!(
            extent.query_hint().unwrap(),
            r#"to view them: skald query '{job="it'\''s"}' --from 1970-01-01T00:00:01Z --to 1970-01-01T00:00:06Z --forward"#
        );
        extent.add(40 * DAY, &Labels::from_pairs([("app", "x")]));
        let hint = extent.query_hint().unwrap();
        assert!(hint.contains(r#"'{service_name=~".+"}' --from 1970-01-11T00:00:01Z"#), "{hint}");
    }
}
