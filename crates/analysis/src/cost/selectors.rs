//! Translates a stream selector into selectors for the collector's `match` stage.
//!
//! The collector does not know the `service_name` that the distributor derives. A matcher on it becomes a matcher
//! on the *source*, the label that it was derived from. Streams of one service can have different sources, and a
//! stream of another service can have the same value in a label that is not its source.
//!
//! For example, if `service_name` is derived from `app` or else from `job`:
//!
//! ```text
//! requested   {service_name="api"}
//! candidate   {job="api"}            also matches {app="web", job="api"}, whose service is "web"
//! finished    {job="api", app=""}
//! ```

use std::collections::BTreeSet;

use skald_model::{Error, Labels, Limits, MatchOp, Matcher, Result, Selector};

use super::SERVICE_NAME;

/// Bounds the length of a selector.
const MAX_EXCLUSIONS: usize = 64;

/// A selector for the streams with one source. It may also match streams with another.
pub(super) struct Candidate {
    selector: Selector,
    /// The name of the source label, or `None` if the selector needs no exclusions.
    source: Option<String>,
}

/// A matcher that rules out the streams of another source.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Exclusion<'a> {
    name: &'a str,
    /// The value that the label must not have, or `None` if it must be absent.
    value: Option<&'a str>,
}

/// Returns the streams of `selector` whose label `name` has `value`, which `selector` must allow.
pub(super) fn narrow(selector: &Selector, name: &str, value: &str) -> Result<Selector> {
    let others = selector.matchers.iter().filter(|matcher| *matcher.name != *name).cloned();
    Ok(Selector::new(others.chain([matcher(name, MatchOp::Equal, value)?]).collect()))
}

/// Removes the matchers on internal labels, such as `__tenant_id__`, which configurations do not see.
pub(super) fn without_internal_labels(selector: &Selector) -> Selector {
    Selector::new(selector.matchers.iter().filter(|m| !m.name.starts_with("__")).cloned().collect())
}

/// Returns candidates that together match `streams`, the streams of `selector`, as the collector sees them.
pub(super) fn for_collector(
    selector: &Selector,
    streams: &BTreeSet<Labels>,
    limits: &Limits,
) -> Result<Vec<Candidate>> {
    let selector = without_internal_labels(selector);
    if selector.matchers.iter().all(|matcher| *matcher.name != *SERVICE_NAME) {
        return Ok(vec![Candidate { selector, source: None }]);
    }

    let sources: BTreeSet<_> = streams.iter().map(|stream| source(stream, limits)).collect();
    sources.into_iter().map(|source| Candidate::new(&selector, source, limits)).collect()
}

impl Candidate {
    /// Moves the matchers on `service_name` to `source`. Without one, requires all possible sources to be absent.
    fn new(selector: &Selector, source: Option<&str>, limits: &Limits) -> Result<Self> {
        let (derived, mut matchers): (Vec<_>, Vec<_>) =
            selector.matchers.iter().cloned().partition(|matcher| *matcher.name == *SERVICE_NAME);

        if let Some(source) = source {
            for derived in &derived {
                matchers.push(matcher(source, derived.op, &derived.value)?);
            }
            if derived.iter().all(|matcher| matcher.matches_empty()) {
                matchers.push(matcher(source, MatchOp::NotEqual, "")?);
            }
        } else {
            for name in limits.discover_service_name.iter().map(String::as_str).chain([SERVICE_NAME]) {
                matchers.push(matcher(name, MatchOp::Equal, "")?);
            }
        }

        let source = source.filter(|source| *source != SERVICE_NAME).map(str::to_owned);
        Ok(Self { selector: Selector::new(matchers), source })
    }

    /// Returns the query for the streams that [`Self::finish`] needs, if it needs any.
    pub(super) fn overlap_query(&self) -> Option<String> {
        self.source.is_some().then(|| self.selector.to_string())
    }

    /// Returns the selector, with matchers that exclude those of `streams` that have another source. Returns
    /// `None` if that takes too many.
    pub(super) fn finish<'a>(
        mut self,
        streams: impl Iterator<Item = &'a Labels>,
        limits: &Limits,
    ) -> Result<Option<Selector>> {
        let Some(own) = &self.source else { return Ok(Some(self.selector)) };
        let exclusions: BTreeSet<_> = streams
            .filter(|stream| self.selector.matches(Labels::as_ref(stream)))
            .filter_map(|stream| Exclusion::new(stream, own, limits))
            .collect();
        if exclusions.len() > MAX_EXCLUSIONS {
            return Ok(None);
        }

        for exclusion in exclusions {
            self.selector.matchers.push(exclusion.to_matcher()?);
        }
        Ok(Some(self.selector))
    }
}

impl<'a> Exclusion<'a> {
    /// Returns `None` unless `stream` has a source other than `own_source`.
    fn new(stream: &'a Labels, own_source: &str, limits: &'a Limits) -> Option<Self> {
        match source(stream, limits)? {
            SERVICE_NAME => Some(Self { name: SERVICE_NAME, value: stream.get(SERVICE_NAME) }),
            name if name == own_source => None,
            // This label takes precedence, so no stream with our source has it.
            name => Some(Self { name, value: None }),
        }
    }

    fn to_matcher(&self) -> Result<Matcher> {
        match self.value {
            Some(value) => matcher(self.name, MatchOp::NotEqual, value),
            None => matcher(self.name, MatchOp::Equal, ""),
        }
    }
}

/// Returns the source of a stream: `service_name` itself if the client sent it, and `None` if it has none.
fn source<'a>(stream: &Labels, limits: &'a Limits) -> Option<&'a str> {
    let service = stream.get(SERVICE_NAME)?;
    match limits.discover_service_name.iter().find_map(|name| Some((name, stream.get(name)?))) {
        Some((name, value)) if value == service => Some(name),
        None if service == "unknown_service" && !limits.discover_service_name.is_empty() => None,
        _ => Some(SERVICE_NAME),
    }
}

fn matcher(name: &str, op: MatchOp, value: &str) -> Result<Matcher> {
    Matcher::new(name, op, value).map_err(|error| Error::invalid(error.to_string()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skald_model::label_text::parse_selector;

    use super::*;

    /// Adds `service_name` as the distributor does.
    fn stored(sent: &Labels, limits: &Limits) -> Labels {
        let derived = || limits.discover_service_name.iter().find_map(|name| sent.get(name));
        let service = sent.get(SERVICE_NAME).or_else(derived).unwrap_or("unknown_service");
        Labels::from_pairs(
            sent.iter().filter(|(name, _)| *name != SERVICE_NAME).chain([(SERVICE_NAME, service)]),
        )
    }

    fn translate(selector: &Selector, sent: &[Labels]) -> Option<Vec<Selector>> {
        let limits = Limits::default();
        let all: Vec<_> = sent.iter().map(|labels| stored(labels, &limits)).collect();
        let members = all.iter().filter(|labels| selector.matches(Labels::as_ref(labels))).cloned().collect();
        let candidates = for_collector(selector, &members, &limits).unwrap();
        candidates.into_iter().map(|candidate| candidate.finish(all.iter(), &limits).unwrap()).collect()
    }

    #[test]
    fn excludes_only_the_labels_of_streams_that_would_match() {
        let sent = [&[("job", "a")][..], &[("app", "b"), ("job", "a")], &[("container", "c"), ("job", "d")]];
        let sent = sent.map(|pairs| Labels::from_pairs(pairs.iter().copied()));
        let selectors = translate(&parse_selector(r#"{service_name="a"}"#).unwrap(), &sent).unwrap();
        assert_eq!(selectors.iter().map(Selector::to_string).collect::<Vec<_>>(), [r#"{job="a", app=""}"#]);
    }

    #[test]
    fn has_no_selector_that_would_match_other_services() {
        let other = |i: usize| Labels::from_pairs([("job", "a"), (SERVICE_NAME, format!("s{i}").as_str())]);
        let selector = parse_selector(r#"{service_name="a"}"#).unwrap();
        let mut sent = vec![Labels::from_pairs([("job", "a")])];
        sent.extend((0..MAX_EXCLUSIONS).map(other));
        assert_eq!(translate(&selector, &sent).unwrap()[0].matchers.len(), 1 + MAX_EXCLUSIONS);
        sent.push(other(MAX_EXCLUSIONS));
        assert!(translate(&selector, &sent).is_none());
    }

    proptest! {
        #[test]
        fn collector_matches_exactly_the_streams_of_the_selector(
            values in prop::collection::vec(prop::array::uniform4(prop::option::of("[ab]")), 1..8),
            selector in prop::sample::select(&[
                r#"{service_name="a"}"#,
                r#"{service_name="unknown_service"}"#,
                r#"{service_name!="a", zone="b"}"#,
                r#"{job="a"}"#,
            ][..]),
        ) {
            let to_labels = |values: &[Option<String>; 4]| {
                let pairs = ["app", "job", SERVICE_NAME, "zone"].into_iter().zip(values);
                Labels::from_pairs(pairs.filter_map(|(name, value)| Some((name, value.as_deref()?))))
            };
            let sent: Vec<_> = values.iter().map(to_labels).collect();
            let selector = parse_selector(selector).unwrap();
            let selectors = translate(&selector, &sent).unwrap();
            for labels in &sent {
                let expected = selector.matches(stored(labels, &Limits::default()).as_ref());
                let is_matched = selectors.iter().any(|selector| selector.matches(labels.as_ref()));
                prop_assert_eq!(is_matched, expected, "{} with {:?}", labels, selectors);
            }
        }
    }
}
