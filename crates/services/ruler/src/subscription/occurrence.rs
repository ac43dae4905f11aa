//! Tells of which *kind* an entry is: a line by its service, signature and error code, and an event by its run.

use std::collections::HashMap;

use skald_analysis::{Analyzer, Pager, Selection};
use skald_logql::syntax::quote;
use skald_model::time::TimestampExt as _;
use skald_model::{Direction, Labels, LogEntry, Result, TimeRange, Timestamp, events};
use skald_records::Record;
use skald_records::pattern::Pattern;
use skald_records::signature::reason;
use skald_runs::events::RunEvent;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{Mode, Subscription};

/// The first of these that a stream has names its service.
const SERVICE_KEYS: [&str; 3] = ["service_name", "app", "job"];
/// The lines among which a precedent is looked for, and the words that select them.
const PRECEDENT_LINES: usize = 500;
const PRECEDENT_WORDS: usize = 12;

/// An exit code, or an HTTP status. Only common statuses count, so a number that is mistaken for one makes few kinds.
static ERROR_CODE: Pattern = Pattern::new(concat!(
    r#"(?:(?i:(?:exit(?:ed with)?|return)[ _]?code|exit(?:ed with)?[ _]?status)"?[:=]? ?"#,
    r"|\b(?:rc|exit)=|Exited \(|code=exited, status=|\] Error )(-?\d{1,3})\b",
    r"|exited with (-?\d{1,3})(?:$|[^\w ])",
    r#"|(?:(?:[Ss]tatus|(?:[Ss]tatus|[Ee]rror|[Rr]esponse|HTTP|http)[ _]?[Cc]ode|"code|HTTP(?:/[\d.]+)?"#,
    r"|\b[Ee]rror|(?:HTTP|Http|Api|Response|Client|Server)\w*(?:Error|Exception)",
    r"|occurred|failed|got|returned|responded(?: with)?|<Response| ->)\W{1,4}",
    r"|(?:GET|HEAD|POST|PUT|PATCH|DELETE) \S+ |\bcode[=:] ?)",
    r"(40[0134589]|41[03]|42[29]|499|50[0234])",
    // A plural, as in `500 rows`, shows a count.
    r"(?:$|[^\w ]| [^a-z]| [a-z]*[a-rt-z]\b)",
    r"|[ (](40[0134589]|41[03]|42[29]|499|50[0234])\)?:? ",
    r"(?:Client|Server|Bad|Unauthorized|Forbidden|Not|Too|Internal|Service|Gateway)\b",
));

/// A matching entry.
#[derive(Clone, Debug, Default)]
pub(crate) struct Occurrence {
    pub(crate) time: Timestamp,
    /// A hash of its kind.
    pub(crate) kind: u64,
    /// A hash of its service and namespace.
    pub(crate) service: u64,
    /// A hash of its stream.
    pub(crate) stream: u64,
    pub(crate) event: Option<Box<RunEvent>>,
}

impl Occurrence {
    /// Returns one for each of `entries`.
    pub(crate) async fn read(analyzer: &Analyzer, entries: &[LogEntry], mode: Mode) -> Result<Vec<Self>> {
        if entries.is_empty() {
            return Ok(Vec::new());
        }

        // The copies share their lines and labels with the page, which has reserved them.
        let entries = entries.to_vec();
        let classify = move |_: &_| {
            let mut signatures = HashMap::new();
            Ok(entries.iter().map(|entry| Self::new(entry, mode, &mut signatures)).collect())
        };
        analyzer.compute(classify).await
    }

    /// `signatures` has the hashes of those of earlier entries, by their [`outline`].
    fn new(entry: &LogEntry, mode: Mode, signatures: &mut HashMap<u64, u64>) -> Self {
        let labels = &entry.labels.stream;
        let event = labels.get(events::LABEL).and_then(|_| RunEvent::parse(entry.timestamp, &entry.line));

        let service = xxh3_64(format!("{:?}", (labels.get("namespace"), service(labels))).as_bytes());
        let kind = if let Some(RunEvent { locator, .. }) = &event {
            xxh3_64(format!("{}={}", locator.key.by, locator.key.run).as_bytes())
        } else {
            let signature = signatures
                .entry(outline(entry))
                .or_insert_with(|| xxh3_64(wording(&record(entry), mode).as_bytes()));
            let kind = xxh3_64_with_seed(&service.to_le_bytes(), *signature);
            // A signature has no numbers, but whoever knows of a 404 has not been told of a 503.
            let line = String::from_utf8_lossy(&entry.line);
            ERROR_CODE.capture(&line).map_or(kind, |code| xxh3_64_with_seed(code.as_bytes(), kind))
        };
        Self { time: entry.timestamp, kind, service, stream: hash_stream(labels), event: event.map(Box::new) }
    }
}

/// Who asks for every line also hears of one that ends in another reason, even if that is one word or has a stack trace.
fn wording(record: &Record, mode: Mode) -> String {
    let message = record.exceptions.last().map_or(&record.message, |root| &root.message);
    record.signature() + &if mode == Mode::All { reason(message) } else { String::new() }
}

/// Returns a hash in which entries agree that differ only in their digits.
fn outline(entry: &LogEntry) -> u64 {
    let bytes = entry.line.iter().chain(entry.labels.structured_metadata.as_ref().packed());
    xxh3_64(&Vec::from_iter(bytes.map(|byte| if byte.is_ascii_digit() { b'0' } else { *byte })))
}

pub(super) fn hash_stream(labels: &Labels) -> u64 {
    xxh3_64(labels.as_ref().packed())
}

pub(super) fn record(entry: &LogEntry) -> Record {
    Record::read(&String::from_utf8_lossy(&entry.line), entry.labels.structured_metadata.as_ref())
}

/// Returns the label that names the service, and its value.
pub(super) fn service(labels: &Labels) -> Option<(&str, &str)> {
    SERVICE_KEYS.into_iter().find_map(|key| Some((key, labels.get(key)?)))
}

/// Returns `true` if a line of the `kind` of `entry` has matched before `end`, and recently enough to count.
///
/// Asking for each kind as it occurs is exact however many lines the past has, and the indexes answer it.
pub(crate) async fn has_precedent(
    analyzer: &Analyzer,
    subscription: &Subscription,
    entry: &LogEntry,
    kind: u64,
    end: Timestamp,
) -> Result<bool> {
    let line = String::from_utf8_lossy(&entry.line);
    let signature = record(entry).signature();
    let words =
        signature.split(|c: char| !c.is_alphabetic()).filter(|word| word.len() > 2 && line.contains(word));

    let mut query = subscription.query.clone();
    let labels = &entry.labels.stream;
    for (key, name) in
        service(labels).into_iter().chain(labels.get("namespace").map(|name| ("namespace", name)))
    {
        query = query.replacen('{', &format!("{{{key}={}, ", quote(name)), 1);
    }
    // Wrapped errors differ at their ends.
    let words = words.rev().take(PRECEDENT_WORDS).chain(ERROR_CODE.capture(&line));
    query.extend(words.map(|word| format!(" |= {}", quote(word))));

    let range = TimeRange::new(entry.timestamp.minus(subscription.mode.memory()), end.min(entry.timestamp));
    let mut pager = Pager::new(analyzer, Selection { query, range }, Direction::Backward);
    let mut lines = 0;
    while !pager.is_done() && lines < PRECEDENT_LINES {
        let page = pager.next(PRECEDENT_LINES - lines).await?;
        lines += page.len();
        if Occurrence::read(analyzer, &page, subscription.mode)
            .await?
            .iter()
            .any(|earlier| earlier.kind == kind)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_an_error_code_but_no_other_number() {
        for (line, code) in [
            ("ERROR upstream answered with status 503 after 404 ms", Some("503")),
            (r#"{"msg":"request failed","bytes":500,"statusCode":404}"#, Some("404")),
            (r#"192.0.2.7 - - [02/Jan/2027:03:04:05 +0000] "GET /a HTTP/1.1" 502 404"#, Some("502")),
            ("requests.exceptions.HTTPError: 401 Client Error: Unauthorized for url: /a", Some("401")),
            ("ERROR the registry returned 429", Some("429")),
            ("ERROR order 404 timed out after 500 ms", None),
            ("ERROR the query returned 500 rows for area code 404, status 5030", None),
            ("ERROR got 404 from upstream", Some("404")),
            ("ERROR got 404 records from upstream", None),
            ("ERROR cannot fetch the model: 503 Service Unavailable", Some("503")),
            ("KeyError: 404", None),
            ("ERROR GET /items/404 timed out", None),
            ("ClientError: An error occurred (503) when calling the HeadObject operation", Some("503")),
            ("fastapi.exceptions.HTTPException: 503: upstream problem", Some("503")),
            ("curl: (22) The requested URL returned error: 503", Some("503")),
            ("ERROR GET /api/items 503 12ms", Some("503")),
            ("level=error msg=unavailable code=503", Some("503")),
            ("ERROR bad response: <Response [404]>", Some("404")),
            ("ERROR the worker exited with code 137", Some("137")),
            ("ERROR Task exited with return code -9", Some("-9")),
            (r#"{"msg":"task failed","exitCode":2}"#, Some("2")),
            ("level=error msg=failed exit_code=139", Some("139")),
            ("a.service: Main process exited, code=exited, status=1/FAILURE", Some("1")),
            ("ERROR the worker exited with 3 pending tasks", None),
        ] {
            assert_eq!(ERROR_CODE.capture(line), code, "{line}");
        }
    }
}
