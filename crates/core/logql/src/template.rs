//! Go templates for `line_format` and `label_format`, with Loki's function library.

use regex_automata::{Anchored, Input};
use skald_gotext::Parameter::{Int, Text, Time};
use skald_gotext::{
    Arguments, Call, Function, FunctionResult, Functions, Host, Meter, Record, Template, TemplateError,
    Value, escape, functions, layout,
};
use skald_literals::{strings, units};
use skald_model::{Cancellation, Timestamp};
use skald_regex::{Mode, Regex, RegexBudget};

/// All template functions available in LogQL. Each is declared with its name, its minimum and maximum number
/// of arguments, and its parameter types.
pub const FUNCTIONS: Functions =
    Functions(&[functions::GO, functions::STRINGS, functions::SPRIG, REGEX_FUNCTIONS, LOKI_FUNCTIONS]);

/// Parses a template. `name` identifies it in error messages.
pub(crate) fn parse(name: &str, text: &str) -> Result<Template, TemplateError> {
    Template::parse(name, text, FUNCTIONS)
}

/// Renders the template for an entry and appends the output to `out`.
pub(crate) fn execute(
    template: &Template,
    labels: &dyn Record,
    entry: TemplateEntry<'_>,
    meter: &mut Meter,
    out: &mut Vec<u8>,
) -> Result<(), TemplateError> {
    template.execute(&Value::Record(labels), &entry, meter, out)
}

/// The per-entry context available to template functions.
#[derive(Clone, Copy)]
pub(crate) struct TemplateEntry<'e> {
    pub line: &'e [u8],
    pub timestamp: Timestamp,
    pub cancellation: &'e Cancellation,
}

impl Host for TemplateEntry<'_> {
    fn is_cancelled(&self) -> bool {
        self.cancellation.is_cancelled()
    }

    /// `now` is the only LogQL function that reads the clock.
    fn now(&self) -> Timestamp {
        #[expect(clippy::disallowed_methods, reason = "`now` returns the wall-clock time of execution")]
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        now.map_or(0, |d| d.as_nanos() as Timestamp)
    }

    fn call<'a>(
        &'a self,
        function: &'static str,
        _: &mut Call<'_>,
        _: Arguments<'_, 'a>,
    ) -> FunctionResult<'a> {
        match function {
            LINE => Ok(Value::bytes(self.line)),
            TIMESTAMP => Ok(Value::Time(skald_gotext::Time::from_nanos(i128::from(self.timestamp)))),
            _ => Err(TemplateError::new(format!("function {} not defined", strings::quote(function)))),
        }
    }
}

const LINE: &str = "__line__";
const TIMESTAMP: &str = "__timestamp__";

/// Regex functions shared with Promtail templates. They are defined here because `skald_gotext` does not depend on
/// `skald_regex`.
pub const REGEX_FUNCTIONS: &[Function] = &[
    Function::new("regexReplaceAll", 3, 3, &[Text], |call, args| {
        replace_all(call, args.text(0), args.bytes(1), Replacement::Expanded(args.text(2)))
    }),
    Function::new("regexReplaceAllLiteral", 3, 3, &[Text], |call, args| {
        replace_all(call, args.text(0), args.bytes(1), Replacement::Literal(args.text(2)))
    }),
];

/// Regex functions for Prometheus alert templates.
pub const PROMETHEUS_REGEX_FUNCTIONS: &[Function] = &[
    Function::new("match", 2, 2, &[Text], |call, args| {
        let regex = compile_regex_for_haystack(call, args.text(0), args.bytes(1))?;
        Ok(Value::Bool(regex.is_match(args.bytes(1))))
    }),
    Function::new("reReplaceAll", 3, 3, &[Text], |call, args| {
        replace_all(call, args.text(0), args.bytes(2), Replacement::Expanded(args.text(1)))
    }),
];

/// Loki-specific functions.
const LOKI_FUNCTIONS: &[Function] = &[
    Function::from_host(LINE, 0, 0, &[]),
    Function::from_host(TIMESTAMP, 0, 0, &[]),
    Function::new("toDateInZone", 3, 3, &[Text], |_, args| {
        let time =
            layout::load_zone(args.text(1)).and_then(|zone| layout::parse(args.text(0), args.text(2), zone));
        Ok(Value::Time(time.unwrap_or(skald_gotext::Time::ZERO)))
    }),
    Function::new("unixEpochMillis", 1, 1, &[Time], |_, args| {
        Ok(Value::text(args.time(0).unix_nanos().div_euclid(1_000_000).to_string()))
    }),
    Function::new("unixEpochNanos", 1, 1, &[Time], |_, args| {
        Ok(Value::text(args.time(0).unix_nanos().to_string()))
    }),
    Function::new("unixToTime", 1, 1, &[Text], |_, args| unix_to_time(args.text(0))),
    Function::new("duration", 1, 1, &[Text], |_, args| duration_seconds(args.text(0))),
    Function::new("duration_seconds", 1, 1, &[Text], |_, args| duration_seconds(args.text(0))),
    Function::new("bytes", 1, 1, &[Text], |_, args| {
        Ok(Value::Float(units::parse_bytes(args.text(0))? as f64))
    }),
    Function::new("alignLeft", 2, 2, &[Int, Text], |call, args| align(call, args, Alignment::Left)),
    Function::new("alignRight", 2, 2, &[Int, Text], |call, args| align(call, args, Alignment::Right)),
    Function::new("urlencode", 1, 1, &[Text], |call, args| {
        call.write(|out| escape::url_query(args.bytes(0), out))
    }),
    Function::new("urldecode", 1, 1, &[Text], |_, args| {
        escape::url_unescape(args.bytes(0)).map(Value::bytes)
    }),
    Function::new("count", 2, 2, &[Text], |call, args| {
        let regex = compile_regex_for_haystack(call, args.text(0), args.bytes(1))?;
        let mut count = 0;
        for _ in regex.engine().find_iter(args.bytes(1)) {
            call.check_cancelled()?;
            count += 1;
        }
        Ok(Value::Int(count))
    }),
];

fn duration_seconds<'a>(text: &str) -> FunctionResult<'a> {
    let nanos = units::parse_go_duration(text)?;
    Ok(Value::Float(units::duration_seconds(nanos)))
}

/// Parses a Unix timestamp. Its length selects the unit: days, seconds, milliseconds, microseconds or
/// nanoseconds.
fn unix_to_time<'a>(text: &str) -> FunctionResult<'a> {
    let number: i64 = text.parse().map_err(|_| {
        let quoted = strings::quote(text);
        let reason = format!("strconv.ParseInt: parsing {quoted}: invalid syntax");
        TemplateError::new(format!("unable to parse time '{text}': {reason}"))
    })?;

    let unit_nanos: i128 = match text.len() {
        5 => 86_400 * 1_000_000_000,
        10 => 1_000_000_000,
        13 => 1_000_000,
        16 => 1_000,
        19 => 1,
        // Loki formats a nil error here, which Go prints as `%!w(<nil>)`.
        _ => return Err(TemplateError::new(format!("unable to parse time '{text}': %!w(<nil>)"))),
    };
    Ok(Value::Time(skald_gotext::Time::from_nanos(i128::from(number) * unit_nanos)))
}

#[derive(Clone, Copy)]
enum Alignment {
    Left,
    Right,
}

/// Pads or truncates a string to a width in characters, on the side opposite to the alignment.
fn align<'a>(call: &mut Call<'_>, args: Arguments<'_, 'a>, alignment: Alignment) -> FunctionResult<'a> {
    let text = args.text(1);
    let Ok(width) = usize::try_from(args.int(0)) else { return Ok(Value::text(text.to_owned())) };
    let chars = text.chars().count();

    let mut out = call.buffer();
    match alignment {
        Alignment::Left => {
            let end = if width >= chars { text.len() } else { char_offset(text, width) };
            out.push(&text.as_bytes()[..end])?;
            out.fill(b' ', width.saturating_sub(chars))?;
        }
        Alignment::Right => {
            out.fill(b' ', width.saturating_sub(chars))?;
            out.push(&text.as_bytes()[char_offset(text, chars.saturating_sub(width))..])?;
        }
    }
    Ok(out.into())
}

/// Returns the byte offset of the character at `index`, or the length of `text` if it has fewer.
fn char_offset(text: &str, index: usize) -> usize {
    text.char_indices().nth(index).map_or(text.len(), |(offset, _)| offset)
}

/// Estimated parser memory per byte of a regex pattern.
const REGEX_AST_BYTES_PER_BYTE: usize = 128;
/// Maximum memory for one regex in a template. The regex is recompiled for every entry.
const MAX_REGEX_BYTES: usize = 4 << 20;

/// Compiles a regex and charges the time for that as work, since pattern length is a poor measure of cost.
fn compile_regex(call: &mut Call<'_>, pattern: &str) -> Result<Regex, TemplateError> {
    call.charge_bytes(pattern.len().saturating_mul(REGEX_AST_BYTES_PER_BYTE))?;
    let mut budget = RegexBudget::new(MAX_REGEX_BYTES);
    let regex = budget.compile(pattern, Mode::Search);
    call.charge_work(budget.work_bytes())?;
    regex.map_err(|error| TemplateError::new(error.to_string()))
}

/// Compiles a regex, and rejects it if searching `haystack` could take minutes.
///
/// # Errors
/// Fails if the pattern is invalid, too complex, or exceeds the template's budget.
pub fn compile_regex_for_haystack(
    call: &mut Call<'_>,
    pattern: &str,
    haystack: &[u8],
) -> Result<Regex, TemplateError> {
    let regex = compile_regex(call, pattern)?;
    if !regex.can_capture_quickly(haystack) {
        return Err(TemplateError::new(format!(
            "regular expression is too complex for an input of {} bytes",
            haystack.len()
        )));
    }
    Ok(regex)
}

/// What replaces a match.
#[derive(Clone, Copy)]
enum Replacement<'t> {
    Literal(&'t str),
    /// A text that may refer to capture groups.
    Expanded(&'t str),
}

/// Replaces all matches in `haystack`.
fn replace_all<'a>(
    call: &mut Call<'_>,
    pattern: &str,
    haystack: &[u8],
    replacement: Replacement<'_>,
) -> FunctionResult<'a> {
    let regex = compile_regex_for_haystack(call, pattern, haystack)?;
    let mut captures = regex.engine().create_captures();
    let mut out = call.buffer();
    let mut expanded = vec![];
    let mut written = 0;

    for matched in regex.engine().find_iter(haystack) {
        // Each search may scan the rest of the haystack, even if the match is close.
        call.check_cancelled()?;
        out.push(&haystack[written..matched.start()])?;

        match replacement {
            Replacement::Literal(text) => out.push(text.as_bytes())?,
            Replacement::Expanded(template) => {
                let input = Input::new(haystack).range(matched.start()..).anchored(Anchored::Yes);
                regex.engine().search_captures(&input, &mut captures);

                // Each `$` expands to at most one capture group, which is no longer than the match.
                let max_captured_bytes = template.matches('$').count().saturating_mul(matched.len());
                out.check_capacity(template.len() + max_captured_bytes)?;
                expanded.clear();
                regex.expand(template, haystack, &captures, &mut expanded);
                out.push(&expanded)?;
            }
        }
        written = matched.end();
    }

    out.push(&haystack[written..])?;
    Ok(out.into())
}

#[cfg(test)]
mod tests;
