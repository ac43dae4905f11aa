//! Decides whether a line continues the record of its process.
//!
//! Nothing marks the end of a message, and only its frames show that a line was an exception. So a doubtful line is *held*: it joins the
//! record if more of the trace follows, and otherwise stays by itself.
//!
//! A record is *framed* if it begins with a time and a level. The next call of its logger would begin so too, so the rows without either
//! continue it, whatever their language. Many jobs also print beside their logger, so a routine record must announce its rows.

use super::Scope;
use crate::envelope::Contents;
use crate::header::Header;
use crate::launcher::Prefix;
use crate::level::Level;
use crate::pattern::Pattern;
use crate::rows::RICH_COLUMNS;
use crate::trace::{INNER_EXCEPTION, Language, Margin, PYTHON_START, Part, Syntax, beginning};
use crate::{line_time, progress_bar};

/// loguru writes two blank lines around each link, and a message may end with another.
const MAX_BLANKS: usize = 3;
/// The lines of other threads within an unfinished traceback.
const MAX_PASSED: usize = 20;
/// The lines of a message that frames follow, of any other message, and of a statement.
const MAX_HELD_ABOVE_FRAMES: usize = 100;
const MAX_HELD_BELOW_FRAMES: usize = 16;
const MAX_HELD_STATEMENT: usize = 4;
/// The consecutive rows of no known kind that continue a framed record.
const MAX_BARE_ROWS: usize = 1000;
/// How much of an exception's row is compared with another, and how much of such rows a record keeps.
const LEAD_BYTES: usize = 200;
const MAX_NAMED_BYTES: usize = 4096;
/// The line before and after torchrun's failure report.
const REPORT_RULE: &str = "==========";

/// Words with which a statement introduces an exception. `error 0.3` is a metric.
static COMPLAINT: Pattern = Pattern::new(
    r"(?i)exception|\berror(?:\W*$|\W+[a-z])|\bfail(?:ed|ure)\b(?:[^=]|$)|unable to|could not|cannot|panic",
);

/// What a job and its scheduler print beside the logger: progress, and the end of a process.
static PRINTED: Pattern = Pattern::new(
    r"(?i:\b(?:step|epoch|iter|iteration|loss)\W{0,3}\d)|^(?:slurmstepd|srun: )|\b(?:Killed|Segmentation fault|core dumped)\b",
);

static PRINTED_ERROR: Pattern = Pattern::new("^(?i:error|fatal): ");

/// What becomes of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// It joins the record, and so do the held lines before it.
    Take,
    Hold,
    /// Another thread wrote it before the trace was complete.
    Pass,
    /// The record has ended before it.
    End,
}

/// A line without its envelopes and colors.
#[derive(Clone, Copy)]
pub(super) struct Line<'l> {
    pub(super) header: Header,
    whole: &'l str,
    /// What follows the process prefixes.
    body: &'l str,
    /// What follows the whole header.
    text: &'l str,
    syntax: Syntax,
    /// Whether it has several rows, or an exception in a field.
    is_complete: bool,
    /// Whether a structured logger wrote it, which would have included the exception.
    is_structured: bool,
}

/// How far an open record has come.
#[derive(Debug)]
pub(super) struct State {
    section: Section,
    language: Language,
    /// The first line, until a frame has shown how the lines are laid out.
    head: Option<String>,
    margin: Option<Margin>,
    /// Whether a logger puts its header, with this `level`, before every line.
    is_relayed: bool,
    level: Option<Level>,
    is_framed: bool,
    /// The beginnings of the first line, and of the exceptions before the first frame.
    named: String,
    /// Whether the first line is an error, or announces further rows.
    may_go_on: bool,
    /// Whether the last line calls for another, as one does that ends with a colon.
    expects_more: bool,
    /// The tracebacks of processes without a prefix that have run into this one, and still lack their exceptions.
    mixed: usize,
    held: usize,
    passed: usize,
    blanks: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Section {
    /// A line that may have logged an exception.
    Statement { admits: Admits },
    /// An exception that frames may follow.
    Exception,
    /// Python's frames, or the link before them. An exception must follow.
    Traceback { is_linked: bool },
    /// The frames of any other language.
    Frames,
    /// The message of an exception that is known to be one.
    Message,
    /// torchrun's failure report.
    Report,
}

/// What can follow a statement. Each includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Admits {
    Frames,
    Exception,
    /// An uncaught traceback looks like a logged one, so it takes a clearer statement.
    Traceback,
}

impl<'l> Line<'l> {
    pub(super) fn new(text: &'l str, rank: &str, contents: &Contents<'_>) -> Self {
        // A progress bar may precede the line, but an error may also quote a carriage return.
        let whole = match text.trim_end().rsplit_once('\r') {
            Some((before, last)) if !Level::in_line(before.as_bytes()).is_error() => last,
            _ => text.trim_end(),
        };
        let mut header = Header { process: contents.writer, parent: contents.writer, ..Header::default() };
        let mut rest = whole;
        match Prefix::parse_outermost(whole.as_bytes()) {
            Some(prefix) if Prefix::parse_launcher(whole.as_bytes()).is_none() => {
                header.add_process(&whole[prefix.rank]);
                rest = whole[prefix.len..].trim_prefix(' ');
            }
            None if !rank.is_empty() => header.add_process(rank),
            _ => {}
        }

        let is_complete = text.trim_end().contains('\n') || !contents.exception.is_empty();
        let is_structured = contents.is_structured();
        let text = header.strip(rest);
        Self {
            header,
            whole,
            body: &rest[header.prefix_len..],
            text,
            syntax: classify(text),
            is_complete,
            is_structured,
        }
    }

    /// Takes a number in place of the innermost process prefix for that of a frame.
    pub(super) fn into_numbered_frame(mut self) -> Self {
        let prefix = self.whole[..self.whole.len() - self.body.len()].trim_end();
        let last_word = prefix.rsplit(' ').next().and_then(|word| word.strip_suffix(':'));
        if last_word.is_some_and(|word| word.parse::<u16>().is_ok()) {
            self.header.process = self.header.parent;
            self.syntax.part = Part::Numbered;
        }
        self
    }

    pub(super) fn is_blank(&self) -> bool {
        self.text.trim().is_empty()
    }

    pub(super) fn is_within_trace(&self) -> bool {
        matches!(self.syntax.part, Part::Frame | Part::Note)
    }

    fn is_frame(&self) -> bool {
        self.syntax.part == Part::Frame
    }

    fn behind(&self, margin: &Margin) -> Option<Self> {
        let text = margin.strip(self.text)?;
        // The margin shows that the line is relayed, whatever header precedes it.
        let header = Header { has_time: false, level: None, ..self.header };
        Some(Self { header, body: text, text, syntax: classify(text), ..*self })
    }

    /// Returns `true` if it begins with a logger's time or level. A level may be padded.
    fn is_logged(&self) -> bool {
        if self.body.starts_with("  ") || self.body.starts_with('\t') {
            return RICH_COLUMNS.is_match(self.body);
        }
        self.header.has_time
            || self.header.level.is_some()
            || self.is_structured
            || (self.syntax.part == Part::Other && line_time::find(self.body.as_bytes()).is_some())
    }

    fn level(&self) -> Level {
        self.header.level.unwrap_or_else(|| Level::in_line(self.body.as_bytes()))
    }

    fn is_framed(&self) -> bool {
        let has_time = || self.header.has_time || line_time::find(self.body.as_bytes()).is_some();
        self.is_logged() && !self.is_structured && self.level() != Level::Unknown && has_time()
    }

    fn announces_rows(&self) -> bool {
        (self.is_blank() || self.text.ends_with([':', '{', '['])) && self.is_framed()
    }

    /// Returns `true` if it cannot be the output of another call than the row before it.
    fn is_bare(&self) -> bool {
        // Node's prelude is also a part of the stack of a syntax error that a program logs.
        let begins_crash = matches!(self.syntax.part, Part::Start | Part::Crash)
            || (matches!(self.syntax.part, Part::Frame | Part::Prelude)
                && self.syntax.language == Language::Python);
        let has_header = self.header.has_time || self.header.level.is_some() || self.is_structured;
        !(begins_crash
            || (self.is_logged() && (has_header || self.is_framed()))
            || PRINTED.is_match(beginning(self.text))
            || progress_bar::has_bar(self.text.as_bytes()))
    }

    /// Returns what may follow it, if it can be the statement of a record.
    fn admits(&self, scope: Scope) -> Option<Admits> {
        let is_complaint = COMPLAINT.is_match(self.text);
        if scope == Scope::Trace || self.is_structured {
            return (!self.is_structured && INNER_EXCEPTION.is_match(self.text)).then_some(Admits::Frames);
        }
        match self.level() {
            // torchrun says this of a worker, and then crashes by itself.
            _ if self.text.starts_with("failed (exitcode") => None,
            level if level.is_error() => Some(Admits::Traceback),
            Level::Warn | Level::Unknown if is_complaint => Some(Admits::Traceback),
            Level::Warn => Some(Admits::Exception),
            _ if is_complaint || self.announces_rows() => Some(Admits::Exception),
            _ => INNER_EXCEPTION.is_match(self.text).then_some(Admits::Exception),
        }
    }

    /// Returns `true` for what may be an exception above its frames.
    fn is_exception(&self) -> bool {
        let name = self.text.split([':', ' ']).next().unwrap_or_default();
        self.syntax.part == Part::Exception
            || (self.syntax.part == Part::Name && (name.contains('.') || name == "Error"))
    }
}

/// Other text may precede the start of a traceback.
fn classify(text: &str) -> Syntax {
    let is_start = text.strip_suffix(':').is_some_and(|text| text.ends_with(PYTHON_START));
    Syntax::new(if is_start { PYTHON_START } else { text })
}

impl State {
    /// Returns `None` if no record with a stack trace can begin with `line`.
    pub(super) fn new(line: &Line<'_>, scope: Scope) -> Option<Self> {
        let Syntax { part, language } = line.syntax;
        let section = match part {
            _ if line.is_complete => return None,
            Part::Start => Section::Traceback { is_linked: false },
            Part::Frame => frames_section(line),
            Part::Crash | Part::Cause => Section::Message,
            Part::Prelude if language == Language::Node => Section::Exception,
            Part::Prelude if scope == Scope::Record => Section::Statement { admits: Admits::Traceback },
            _ if line.is_exception() && !line.is_logged() => Section::Exception,
            _ => Section::Statement { admits: line.admits(scope)? },
        };

        let is_certain = !matches!(section, Section::Statement { .. } | Section::Exception);
        Some(Self {
            section,
            language: if is_certain { language } else { Language::Unknown },
            head: Some(beginning(line.text).to_owned()),
            margin: None,
            is_relayed: false,
            level: line.header.level,
            is_framed: line.is_framed(),
            named: beginning(line.text).to_owned(),
            may_go_on: line.level().is_error() || line.announces_rows(),
            expects_more: part != Part::Start && line.text.ends_with(':'),
            mixed: 0,
            held: 0,
            passed: 0,
            blanks: 0,
        })
    }

    pub(super) fn awaits_blank(&self) -> bool {
        let may_end = self.section == Section::Message
            || (self.section == Section::Frames && self.language == Language::Python);
        self.blanks == 0 && (may_end || self.section == Section::Traceback { is_linked: true })
    }

    /// Returns `true` if no trace has begun, or a blank line has followed its frames.
    pub(super) fn is_at_rest(&self) -> bool {
        matches!(self.section, Section::Statement { .. })
            || (self.section == Section::Frames && self.blanks > 0)
    }

    pub(super) fn numbers_frames(&self) -> bool {
        self.section == Section::Frames && matches!(self.language, Language::Rust | Language::Native)
    }

    /// Reads the next line of the process.
    pub(super) fn advance(&mut self, line: &Line<'_>) -> Step {
        if line.is_complete {
            return Step::End;
        }
        if !line.is_frame()
            && let Some(head) = &self.head
        {
            self.margin = Margin::learn(head, line.text);
        }
        let line = match self.margin.as_ref().map(|margin| line.behind(margin)) {
            Some(Some(inner)) => inner,
            Some(None) if !line.is_blank() => return self.interrupt(line),
            _ => *line,
        };

        let may_be_relayed =
            self.is_relayed || (self.head.is_some() && !matches!(self.section, Section::Statement { .. }));
        if line.is_blank() && !line.body.starts_with("  ") && (may_be_relayed || !line.is_framed()) {
            self.blanks += 1;
            return if self.blanks > MAX_BLANKS { Step::End } else { Step::Hold };
        }
        if matches!(line.syntax.part, Part::Frame | Part::Reason) && self.head.take().is_some() {
            self.is_relayed = line.is_logged();
            self.level = line.header.level;
        }

        let step = if self.is_foreign(&line) { self.interrupt(&line) } else { self.step(&line) };
        let is_continuation = matches!(step, Step::Hold | Step::End) && self.is_continued_by(&line);
        match step {
            Step::Take => self.held = 0,
            Step::Pass | Step::End if !is_continuation => return step,
            _ => self.held += 1,
        }
        // Only adjacent rows continue an error that is not framed.
        self.may_go_on &= self.is_framed || is_continuation || step == Step::Take;
        if self.head.is_some() && line.is_exception() && self.named.len() < MAX_NAMED_BYTES {
            self.named.push_str(lead(line.text));
        }
        self.blanks = 0;
        self.expects_more = match self.section {
            // Node points at the code before it names the exception.
            Section::Statement { .. } if line.syntax.part == Part::Filler => true,
            // Syslog removes the indentation of the code that follows a frame.
            Section::Traceback { .. } => line.is_frame() && !line.text.starts_with(' '),
            _ => line.text.ends_with(':') || line.text.ends_with("\"\"\""),
        };
        if is_continuation { Step::Take } else { step }
    }

    /// Returns `true` if `line` belongs to the record although no syntax of a trace says so.
    fn is_continued_by(&self, line: &Line<'_>) -> bool {
        let has_trace = !matches!(self.section, Section::Statement { .. } | Section::Exception);
        let is_open = if self.is_framed {
            self.may_go_on || has_trace
        } else {
            self.may_go_on && !has_trace && self.is_indented(line)
        };

        // Another error that the program has printed must not be hidden in this record. Some loggers print one exception twice.
        let is_awaited =
            !has_trace && (self.held == 0 || self.expects_more) && self.level.is_none_or(Level::is_error);
        let is_exception = has_trace && line.is_exception() && !self.is_indented(line);
        let begins_error = line.syntax.part == Part::Prelude
            || ((is_exception || PRINTED_ERROR.is_match(line.text)) && !self.named.contains(lead(line.text)));
        is_open
            && (is_awaited || !begins_error)
            && !self.is_relayed
            && self.held < MAX_BARE_ROWS
            && line.is_bare()
    }

    /// Returns `true` if `line` is another call of a logger.
    fn is_foreign(&self, line: &Line<'_>) -> bool {
        let may_be_relayed = match self.section {
            _ if self.head.is_none() => self.is_relayed,
            Section::Statement { .. } => {
                line.text.starts_with(PYTHON_START) || (self.level.is_none() && line.is_exception())
            }
            Section::Message => line.syntax.part == Part::Note || self.expects_more,
            _ => false,
        };
        line.is_logged()
            && !(may_be_relayed && line.header.level == self.level)
            && self.section != Section::Report
    }

    fn interrupt(&mut self, line: &Line<'_>) -> Step {
        self.passed += 1;
        let is_unfinished = matches!(self.section, Section::Traceback { .. }) && self.passed <= MAX_PASSED;
        let begins_another = matches!(line.syntax.part, Part::Start | Part::Crash);
        if is_unfinished && !begins_another { Step::Pass } else { Step::End }
    }

    fn step(&mut self, line: &Line<'_>) -> Step {
        match (self.section, line.syntax.part) {
            (Section::Report, _) if line.text.starts_with(REPORT_RULE) => self.take(Section::Frames),
            (Section::Report, _) if line.is_logged() && !self.is_relayed => Step::End,
            (Section::Report, _) => Step::Take,
            (Section::Statement { admits }, _) => self.after_statement(line, admits),
            (_, Part::Link | Part::Context) => self.take(Section::Traceback { is_linked: true }),
            (Section::Traceback { is_linked }, _) => self.in_traceback(line, is_linked),
            (_, Part::Cause) => {
                self.language = Language::Java;
                self.take(Section::Message)
            }
            (Section::Exception, _) => self.after_exception(line),
            (Section::Frames | Section::Message, _) => self.in_trace(line),
        }
    }

    fn after_statement(&mut self, line: &Line<'_>, admits: Admits) -> Step {
        let quotes_exception = self.head.as_ref().is_some_and(|head| INNER_EXCEPTION.is_match(head));
        let is_python = line.syntax.language == Language::Python;
        match line.syntax.part {
            Part::Start | Part::Frame if is_python && (admits < Admits::Traceback || self.held > 0) => {
                Step::End
            }
            Part::Start | Part::Frame => self.take_frames(line),
            Part::Reason => self.take(Section::Message),
            Part::Crash | Part::Prelude => Step::End,
            _ if line.is_exception() => {
                self.section = Section::Exception;
                let is_adjacent = self.held == 0 || quotes_exception;
                if admits >= Admits::Exception && is_adjacent { Step::Hold } else { Step::End }
            }
            _ if !self.is_indented(line) && self.level.is_none() && line.admits(Scope::Record).is_some() => {
                Step::End
            }
            _ => self.hold(if quotes_exception { MAX_HELD_ABOVE_FRAMES } else { MAX_HELD_STATEMENT }),
        }
    }

    fn after_exception(&mut self, line: &Line<'_>) -> Step {
        match line.syntax.part {
            Part::Start if self.expects_more && self.held <= 1 => self.take_frames(line),
            Part::Frame if line.syntax.language != Language::Python || self.held == 0 => {
                self.take_frames(line)
            }
            Part::Start | Part::Frame | Part::Crash | Part::Prelude => Step::End,
            _ => self.hold(MAX_HELD_ABOVE_FRAMES),
        }
    }

    fn in_traceback(&mut self, line: &Line<'_>, is_linked: bool) -> Step {
        self.language = Language::Python;
        match line.syntax.part {
            Part::Start => {
                self.mixed += usize::from(!is_linked);
                self.take_frames(line)
            }
            // After other lines, a word such as `Done` is more likely another of them.
            Part::Name if self.passed > 0 && !line.text.contains([':', '.']) => self.interrupt(line),
            Part::Exception | Part::Name => self.take(Section::Message),
            Part::Frame | Part::Filler | Part::Note => Step::Take,
            _ if self.is_indented(line) || self.expects_more => Step::Take,
            _ if self.mixed > 0 => self.hold(MAX_HELD_BELOW_FRAMES),
            _ => self.interrupt(line),
        }
    }

    /// Continues a trace that may already be complete.
    fn in_trace(&mut self, line: &Line<'_>) -> Step {
        let is_adjacent = self.held == 0 && self.blanks == 0;
        let is_awaited = self.section == Section::Message && self.expects_more && self.held == 0;
        let is_nested =
            is_adjacent && self.is_indented(line) && !line.body.trim_start().starts_with("+ Exception Group");
        match line.syntax.part {
            Part::Start if is_awaited || is_nested || line.text.starts_with("Original ") => {
                self.take_frames(line)
            }
            // Processes that abort at once write all their first lines first.
            Part::Crash
                if self.language == Language::Native
                    && self.head.is_some()
                    && line.text.starts_with("terminate") =>
            {
                Step::Take
            }
            Part::Start | Part::Crash | Part::Prelude => Step::End,
            Part::Frame if self.section == Section::Frames && self.held > 0 && self.blanks > 0 => Step::End,
            Part::Frame if self.section == Section::Frames => Step::Take,
            Part::Frame => self.take_frames(line),
            Part::Numbered if self.numbers_frames() => Step::Take,
            Part::Note if line.text == "}" && (self.language != Language::Node || self.held > 0) => {
                self.hold(self.max_held())
            }
            Part::Note | Part::Reason => Step::Take,
            Part::Filler if line.syntax.language == Language::Java => self.take(Section::Frames),
            _ if is_awaited && line.text.starts_with(REPORT_RULE) => self.take(Section::Report),
            _ if is_nested || (is_awaited && (self.blanks == 0 || line.text.ends_with(':'))) => Step::Take,
            Part::Exception if self.mixed > 0 => {
                self.mixed -= 1;
                Step::Take
            }
            _ if self.may_begin_another(line) => Step::End,
            _ => self.hold(self.max_held()),
        }
    }

    fn may_begin_another(&self, line: &Line<'_>) -> bool {
        let is_opener = line.is_exception() || line.admits(Scope::Record).is_some();
        self.language == Language::Python && self.mixed == 0 && is_opener && !self.is_indented(line)
    }

    fn max_held(&self) -> usize {
        match (self.section, self.language) {
            (Section::Message, Language::Java) => MAX_HELD_ABOVE_FRAMES,
            (Section::Message, _) => MAX_HELD_BELOW_FRAMES,
            // The function above a file, or the heading of another stack.
            (_, Language::Go) => 2,
            _ => 0,
        }
    }

    fn is_indented(&self, line: &Line<'_>) -> bool {
        let text = if self.is_relayed { line.text } else { line.body };
        (text.starts_with([' ', '\t']) || text.starts_with("| ")) && !progress_bar::has_bar(text.as_bytes())
    }

    fn take(&mut self, section: Section) -> Step {
        self.section = section;
        Step::Take
    }

    fn take_frames(&mut self, line: &Line<'_>) -> Step {
        self.language = line.syntax.language;
        self.take(frames_section(line))
    }

    fn hold(&self, max: usize) -> Step {
        if self.held < max { Step::Hold } else { Step::End }
    }
}

fn lead(text: &str) -> &str {
    &text[..text.floor_char_boundary(LEAD_BYTES)]
}

/// Python's dumps of threads have a heading, and no exception.
fn frames_section(line: &Line<'_>) -> Section {
    let is_dump = line.is_frame() && line.text.ends_with("):");
    if line.syntax.language == Language::Python && !is_dump {
        Section::Traceback { is_linked: false }
    } else {
        Section::Frames
    }
}
