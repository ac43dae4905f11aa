//! A *signature* identifies a kind of error. It is the same across hosts, ranks, IDs and restarts, and depends on no other record.
//!
//! It is the type of the root cause, the *shape* of its message, and the innermost frame of the program's own code. A record without an
//! exception has only the shape. An exit code or an HTTP status is the one number that counts.
//!
//! ```text
//! KeyError in checkout (views.py)
//! RuntimeError: CUDA out of memory in step (train.py)
//! lost node … after … s
//! upstream answered with status … (503)
//! ```

use crate::pattern::Pattern;
use crate::trace::beginning;
use crate::{Exception, Frame};

const MAX_SHAPE_CHARS: usize = 100;
const MAX_REASON_WORDS: usize = 12;

/// Paths, addresses, host names, and words with digits other than names such as `S3UploadFailed`.
static VARIABLE: Pattern = Pattern::new(concat!(
    r#"[^\s'"(]*[/@][^\s'")]*|\b[A-Z]:\\[^\s'"]*|\b[a-z0-9-]+(?:\.[a-z0-9-]+)*\.(?:com|org|net|io|edu|gov|local|internal|svc)(?::\d+)?(?<after>[^\w.]|$)"#,
    r"|\b(?<keep>[A-Za-z_][\w.]*(?:Error|Exception)|[A-Z][A-Za-z]*\d\d?(?:[A-Z][a-z]{2,}){2,})\b",
    r"|\b[\w.-]*\d(?:[\w.:-]*\w)?|\b[a-f]{8,}\b",
));
/// The value of a key, and a quoted name, unless it names a part of the program, a command or a kind of error.
static VALUE: Pattern = Pattern::new(concat!(
    r#"(?<keep>(?:Error:|\b(?i:named?|module|attribute|argument|class|method|property|variable|column|field|table|relation|constraint):?) (?:'[^' ]*'|"[^" ]*")"#,
    r#"|Command '\['[^' ]*'|['"]\w+(?i:error|exception)['"])"#,
    r#"|(?<before>\w=)[^\s"',)\]]+|\B'[^' ]+'\B|\B"[^" ]+"\B"#,
));
/// What follows the first sentence of a message.
static ELABORATION: Pattern = Pattern::new(r"\. [A-Z]|; |\n| \((?:after|at) ");
/// The data that loggers append to a message.
static CONTEXT: Pattern = Pattern::new(r#" +\{(?:"[^"]*":|$)| \((?:Connection: \w+, )?SQL: "#);
/// A row that is the heading of the reason for an error.
static REASON_HEADING: Pattern = Pattern::new(r"(?m)^\s*(?:Last error|Description|Reason|Cause):\s*\n");
/// The type of an exception that a message quotes.
static QUOTED_TYPE: Pattern = Pattern::new(r"\b[A-Z]\w+(?:Exception|Error): \S");
static CLAUSE_END: Pattern = Pattern::new("[:.;] | = ");
/// An exception's type, or several words. Anything else at the end of a message is data.
static PROSE: Pattern =
    Pattern::new(r"^[\w.]+(?:Error|Exception)\b|^(?:[\w'-]+|…)(?: (?:[\w'-]+|…))* [A-Za-z][\w-]*");
/// A list has the same shape at any length.
static REPETITION: Pattern = Pattern::new("…(?:[ ,:]*…)+");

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

/// The files and functions of runtimes, and generated ones.
static RUNTIME: Pattern = Pattern::new(concat!(
    r"^(?:java|javax|jdk|sun|com\.sun|scala|kotlinx?|System|runtime|reflect|testing|log)[./][\w$(]{3}|^runtime/|^panic$|^created by |\$\$|\$Proxy",
    r"|^node:|^internal/|^<(?:frozen|string|anonymous|unknown)|^/rustc/|^library/|/go[\d.-]*/src/[a-z/]+/\w+\.go$",
    r"|^(?:std|core|google|absl|c10|__\w+)::|^(?:_Z|_*(?:abort|raise|gsignal|clone)$|__(?:cxa|libc|GI|assert))",
));
/// Those of installed packages and of common frameworks.
static LIBRARY: Pattern = Pattern::new(concat!(
    r"-packages[/\\]|[/\\][Ll]ib(?:64)?(?:/python|\\)|node_modules|/pkg/mod/|/vendor/|@v\d|\.cargo/",
    r"|^(?:org\.(?:apache|springframework|hibernate|eclipse|jboss|junit|postgresql|mybatis|glassfish)|jakarta|reactor|okhttp3",
    r"|com\.(?:google|fasterxml|mysql|zaxxer|amazonaws|mongodb)|io\.(?:netty|grpc|undertow|lettuce)|redis\.clients|Microsoft|Npgsql)\.",
));
/// What differs between builds: the numbers of closures, and hashes.
static SERIAL: Pattern = Pattern::new(r"[0-9a-f]{8,}|\d+");

/// Returns the part of `message` that is the same whenever the error occurs: its first sentence, with `…` for each value.
///
/// ```
/// let shape = skald_records::signature::shape("cannot read /data/7.bin on gpu7. Try again");
/// assert_eq!(shape, "cannot read … on …");
/// ```
pub fn shape(message: &str) -> String {
    let message = beginning(message.trim());
    let sentence = &message[..ELABORATION.find(message).map_or(message.len(), |rest| rest.start)];
    let masked = mask(&VALUE, &mask(&VARIABLE, sentence));

    let mut shape = REPETITION.replace_all(&masked, "…");
    if let Some((end, _)) = shape.char_indices().nth(MAX_SHAPE_CHARS) {
        shape.replace_range(shape[..end].trim_end_matches('…').len().., "…");
    }
    shape
}

/// Returns the row of `message` that follows a heading such as `Last error:`, where PyTorch says what NCCL has met.
///
/// ```
/// let reason = skald_records::signature::stated_reason("NCCL error\nLast error:\nDuplicate GPU detected");
/// assert_eq!(reason, Some("Duplicate GPU detected"));
/// ```
pub fn stated_reason(message: &str) -> Option<&str> {
    message[REASON_HEADING.find(message)?.end..].lines().next()
}

/// Returns the exit code or the HTTP status that `text` reports.
pub fn error_code(text: &str) -> Option<&str> {
    ERROR_CODE.capture(text)
}

/// Returns the shape of `message`, followed by its reason if that lies beyond it.
fn for_message(message: &str) -> String {
    let shape = shape(first_row(message));
    let reason = reason(message);
    let words =
        Vec::from_iter(reason.trim_start_matches(['…', ' ']).split(' ').take(MAX_REASON_WORDS)).join(" ");
    if shape.contains(&words) {
        return shape;
    }

    // The shape may end within the reason.
    match shape.rsplit_once(": ") {
        Some((lead, clause)) if clause.len() > 3 && words.starts_with(clause.trim_end_matches('…')) => {
            format!("{lead}: {words}")
        }
        _ => format!("{} … {words}", shape.trim_end_matches(['…', ' ', ':'])),
    }
}

/// Returns the shape of the row that a message announces, or else of its last clause, where a wrapped error has its cause.
fn reason(message: &str) -> String {
    let row = first_row(message);
    let last_clause = CLAUSE_END.find_all(row).last().map(|separator| &row[separator.end..]);
    let announced =
        if last_clause.is_none() && row.ends_with(':') { worded_rows(message).nth(1) } else { None };
    if let Some(row) = stated_reason(message).or(announced) {
        return shape(row);
    }

    let clause = shape(last_clause.unwrap_or(row));
    clause[PROSE.find(&clause).unwrap_or_default()].to_owned()
}

/// Returns the first row of `message` that has a word, without a level before it and the data behind it. Data in its middle stays.
fn first_row(message: &str) -> &str {
    let row = worded_rows(message).next().unwrap_or(message).trim();
    let row = row.trim_prefix("error: ");
    let Some(context) = CONTEXT.find(row) else { return row };

    let data = &row[context.start..];
    let is_quoted = data.contains('{') && data.matches('{').count() == data.matches('}').count();
    if is_quoted && !data.ends_with(['}', ']']) { row } else { &row[..context.start] }
}

fn worded_rows(message: &str) -> impl Iterator<Item = &str> {
    message.lines().filter(|row| row.contains(char::is_alphanumeric))
}

/// Replaces the matches of `pattern` with `…`, apart from the groups `before` and `after`. A match of the group `keep` stays.
fn mask(pattern: &Pattern, text: &str) -> String {
    pattern.replace_each(text, |found| {
        if found.get_group_by_name("keep").is_some() { "$keep" } else { "${before}…$after" }
    })
}

/// Returns the signature of a record with this `message` and `chain` of exceptions. `fields` is the text of its other fields.
pub(crate) fn for_record(message: &str, chain: &[Exception], fields: &str) -> String {
    let cause_count = chain.iter().skip(1).take_while(|exception| !exception.is_context).count() + 1;
    let causes = &chain[..cause_count.min(chain.len())];
    let root = causes.last().filter(|root| !root.kind.is_empty());

    let (text, mut signature) = match root {
        Some(root) => (&*root.message, for_exception(&root.kind, &root.whole_message())),
        None => (first_row(message), for_statement(message)),
    };
    if let Some(code) =
        error_code(text).or_else(|| error_code(first_row(message))).or_else(|| error_code(fields))
    {
        signature = format!("{signature} ({code})");
    }

    let frames = causes.iter().rev().flat_map(|exception| &exception.frames);
    let mut outside_runtime = frames.filter(|frame| !frame.is_in(&RUNTIME));
    let own = outside_runtime.clone().find(|frame| !frame.is_in(&LIBRARY));
    match own.or_else(|| outside_runtime.next()) {
        Some(frame) => format!("{signature} in {}", frame.place()).trim_start().to_owned(),
        None => signature,
    }
}

fn for_exception(kind: &str, message: &str) -> String {
    let message = for_message(message);
    // Libraries differ in whether they name the module.
    let kind = kind.rsplit('.').next().unwrap_or_default();
    title(kind, if message.contains(char::is_alphanumeric) { &message } else { "" })
}

/// The last exception that a statement quotes says more than the words which introduce it.
fn for_statement(message: &str) -> String {
    let row = first_row(message);
    match QUOTED_TYPE.find_all(row).last().and_then(|quoted| row[quoted.start..].split_once(": ")) {
        Some((kind, quoted)) => for_exception(kind, quoted),
        None => for_message(message),
    }
}

/// Returns the type and the message of an exception, as in `KeyError: 7`. Either may be empty.
pub fn title(kind: &str, message: &str) -> String {
    let separator = if kind.is_empty() || message.is_empty() { "" } else { ": " };
    [kind, separator, message].concat()
}

impl Frame {
    fn is_in(&self, code: &Pattern) -> bool {
        code.is_match(&self.file) || code.is_match(&self.function)
    }

    fn place(&self) -> String {
        let file = self.file.rsplit(['/', '\\']).next().unwrap_or_default();
        let place = match (self.function.as_str(), file) {
            (name, "") | ("", name) => name.to_owned(),
            (function, file) => format!("{function} ({file})"),
        };
        SERIAL.replace_all(&place, "…").chars().take(2 * MAX_SHAPE_CHARS).collect()
    }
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
            assert_eq!(error_code(line), code, "{line}");
        }
    }
}
