//! Reads the chain of exceptions in the rows of a record.

use serde::Serialize;

use crate::pattern::Pattern;
use crate::rows::Row;
use crate::trace::{self, INNER_EXCEPTION, Language, Part, Syntax};

const MAX_EXCEPTIONS: usize = 32;
const MAX_FRAMES: usize = 256;
const MAX_DETAILS: usize = 16;

/// Signs that several processes have written into one row, and the repeated names that are then removed.
static GARBLED: Pattern = Pattern::new(r#"^[\w.]*Error[\w.]*Error|^[\w.]*Error[: ]*$|\^\^|\^$|File ""#);
static DEBRIS: Pattern = Pattern::new(r"^([\w.]+?Error)[\w.]*Error[:^ ]*(: )");

/// An exception, a panic or an abort.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Exception {
    /// Its class as it was printed, or a word such as `panic`. Empty for a stack alone.
    #[serde(rename = "type")]
    pub kind: String,
    /// The first row of its message.
    pub message: String,
    /// Up to 16 further rows of its message.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub details: Vec<String>,
    /// Up to 256 frames, innermost first.
    pub frames: Vec<Frame>,
    /// Whether it was only being handled when the previous one of its chain occurred, and need not be its cause.
    pub is_context: bool,
}

/// A frame of a stack. What the runtime does not print is empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Frame {
    /// The path or the name of the source file.
    pub file: String,
    /// The function, with its class or package.
    pub function: String,
}

/// The exceptions of a record.
#[derive(Default)]
pub(crate) struct Chain {
    /// The outermost first.
    pub(crate) exceptions: Vec<Exception>,
    /// The index of the row with which the stack trace begins.
    pub(crate) first_row: Option<usize>,
    /// The frames of a Python traceback that still lacks its exception.
    traceback: Option<Vec<Frame>>,
    /// The tracebacks of other processes that have run into that one, and still lack their exceptions.
    mixed: usize,
    /// Where the next of Python's exceptions goes. It prints causes first, but quoted tracebacks last.
    position: usize,
    /// The exception that was read last.
    current: usize,
    /// Whether the rows since that exception have been its message.
    is_in_message: bool,
    is_garbled: bool,
    is_in_group: bool,
    is_suppressed: bool,
}

impl Chain {
    pub(crate) fn new(rows: &[Row]) -> Self {
        let mut chain = Self::default();
        for (index, row) in rows.iter().enumerate() {
            let syntax = Syntax::new(&row.text);
            let is_later_member =
                syntax.part == Part::Member && std::mem::replace(&mut chain.is_in_group, true);
            if is_later_member || chain.exceptions.len() == MAX_EXCEPTIONS {
                break;
            }

            chain.add(&row.text, syntax, &rows[..index]);
            if chain.traceback.is_some() || !chain.exceptions.is_empty() {
                chain.first_row.get_or_insert(index);
            }
        }

        if chain.exceptions.is_empty() && chain.traceback.is_some() {
            chain.end_traceback(Exception::default());
        }
        chain
    }

    fn add(&mut self, text: &str, syntax: Syntax, earlier: &[Row]) {
        // What Java has suppressed is indented, with its causes.
        self.is_suppressed &= text.starts_with(['\t', ' ']);
        self.is_suppressed |= text.trim_start().starts_with("Suppressed: ");
        if self.is_suppressed {
            return;
        }

        // Ray quotes the traceback of a worker without its first row.
        let is_python_frame = syntax.part == Part::Frame && syntax.language == Language::Python;
        if is_python_frame && self.is_in_message && !text.ends_with(':') {
            self.start_traceback();
        }
        if syntax.part == Part::Start && self.traceback.is_some() {
            let previous = earlier.last().map(|row| Part::new(&row.text));
            self.mixed += usize::from(!matches!(previous, Some(Part::Link | Part::Context | Part::Member)));
        }

        self.is_in_message &= !matches!(syntax.part, Part::Start | Part::Link | Part::Context | Part::Frame);
        match syntax.part {
            Part::Start | Part::Member => self.start_traceback(),
            Part::Link | Part::Context => {
                if let Some(previous) = self.exceptions.get_mut(self.position) {
                    previous.is_context = syntax.part == Part::Context;
                }
                self.traceback = Some(Vec::new());
            }
            Part::Exception | Part::Name if self.traceback.is_some() => {
                self.is_garbled = GARBLED.is_match(text);
                self.end_traceback(Exception::new(&DEBRIS.replace_all(text, "$1$2")));
            }
            Part::Exception | Part::Crash if self.exceptions.is_empty() => self.push(Exception::new(text)),
            Part::Exception if self.mixed > 0 => self.add_mixed(text),
            // The statement has quoted the exception that follows it.
            Part::Exception
                if earlier.len() == 1 && earlier[0].header.has_fields && !text.starts_with(' ') =>
            {
                self.exceptions.clear();
                self.push(Exception::new(text));
            }
            Part::Cause => self.push(Exception::new(text)),
            Part::Frame | Part::Filler => self.add_frame(text, syntax, earlier),
            Part::Reason => self.extend_message(trace::groups(text).get("message"), true),
            _ => self.extend_message(text, earlier.last().is_some_and(|row| row.text.ends_with(':'))),
        }
    }

    fn push(&mut self, exception: Exception) {
        self.current = self.exceptions.len();
        self.is_in_message = true;
        self.exceptions.push(exception);
    }

    fn start_traceback(&mut self) {
        if self.traceback.is_none() {
            self.exceptions.pop_if(|quoted| quoted.frames.is_empty());
            self.position = self.exceptions.len();
            self.traceback = Some(Vec::new());
        }
    }

    fn end_traceback(&mut self, exception: Exception) {
        let frames = self.traceback.take().into_iter().flatten().rev().take(MAX_FRAMES).collect();
        self.current = self.position;
        self.is_in_message = true;
        self.exceptions.insert(self.position, Exception { frames, ..exception });
    }

    /// Adds the exception of another process. It replaces a garbled one, because nobody interferes with the last to write.
    fn add_mixed(&mut self, text: &str) {
        self.mixed -= 1;
        if GARBLED.is_match(text) {
            return;
        }

        let exception = Exception::new(text);
        match self.exceptions.get_mut(self.current) {
            Some(garbled) if self.is_garbled => {
                *garbled = Exception { frames: std::mem::take(&mut garbled.frames), ..exception };
                self.is_garbled = false;
            }
            _ => self.push(Exception { is_context: true, ..exception }),
        }
    }

    /// Adds a row to the message of the last exception. Only a row that `is_announced` can be its first.
    fn extend_message(&mut self, text: &str, is_announced: bool) {
        let Some(exception) = self.exceptions.get_mut(self.current) else { return };
        if !text.contains(char::is_alphanumeric) {
            return;
        }

        let row = trace::beginning(text.trim()).to_owned();
        if exception.message.is_empty() && is_announced {
            exception.message = row;
        } else if self.is_in_message
            && (self.mixed == 0 || is_announced)
            && exception.details.len() < MAX_DETAILS
        {
            exception.details.push(row);
        }
    }

    fn add_frame(&mut self, text: &str, syntax: Syntax, earlier: &[Row]) {
        if self.exceptions.is_empty() && self.traceback.is_none() && syntax.part == Part::Frame {
            if syntax.language == Language::Python {
                self.start_traceback();
            } else {
                self.push(Exception::above_frames(earlier));
                self.is_in_message = false;
            }
        }

        let groups = trace::groups(text);
        let mut function = groups.get("function");
        let file = groups.get("file");
        if let Some(previous) = earlier.last()
            && function.is_empty()
        {
            function = function_above(file, &previous.text);
        }
        let frame = Frame::new(file, function);

        if let Some(frames) = &mut self.traceback {
            frames.extend(frame);
        } else if let Some(exception) = self.exceptions.get_mut(self.current) {
            if exception.kind.is_empty() {
                groups.get("type").clone_into(&mut exception.kind);
            }
            exception.frames.extend(frame);
            exception.frames.truncate(MAX_FRAMES);
        }
    }
}

/// Go and Rust print the function in the row above its file.
fn function_above<'t>(file: &str, row: &'t str) -> &'t str {
    match file.rsplit('.').next() {
        Some("go" | "s") if row.ends_with(')') => row.rsplit_once('(').map_or(row, |(function, _)| function),
        Some("go" | "s") => row,
        Some("rs") => trace::groups(row).get("function"),
        _ => "",
    }
}

impl Exception {
    /// Returns all rows of its message, with line feeds between them.
    pub fn whole_message(&self) -> String {
        let rows = std::iter::once(&self.message).chain(&self.details);
        rows.map(String::as_str).collect::<Vec<_>>().join("\n")
    }

    fn new(text: &str) -> Self {
        let groups = trace::groups(text);
        Self {
            kind: groups.get("type").to_owned(),
            message: groups.get("message").trim().to_owned(),
            frames: Vec::from_iter(Frame::new(groups.get("file"), "")),
            ..Self::default()
        }
    }

    /// Finds the exception in the rows before a stack, none of which starts with an obvious one.
    fn above_frames(rows: &[Row]) -> Self {
        let texts = rows.iter().map(|row| row.text.trim());
        let mut names = texts.clone().filter(|text| Part::new(text) == Part::Name).map(Self::new);
        let last_name = names.clone().next_back();

        let class = names.find(|name| name.kind.contains('.') || name.kind == "Error");
        let inner = || texts.clone().find_map(Self::within);
        class.or_else(inner).or(last_name).unwrap_or_default()
    }

    /// Reads an exception behind a statement. That may itself end with a word such as `Error:`.
    fn within(row: &str) -> Option<Self> {
        let mut found = INNER_EXCEPTION.find_all(row);
        let first = found.next()?;
        let is_word = matches!(&row[first.clone()], "Error: " | "Exception: ");
        let text =
            &row[found.next().filter(|next| is_word && next.start <= first.end + 1).unwrap_or(first).start..];

        let name = text.split([' ', ']', ')', ',', ';']).next().unwrap_or_default();
        Some(Self::new(if Part::new(text) == Part::Other { name } else { text }))
    }
}

impl Frame {
    fn new(file: &str, function: &str) -> Option<Self> {
        let function = trace::beginning(function.trim());
        (!file.is_empty() || !function.is_empty())
            .then(|| Self { file: file.to_owned(), function: function.to_owned() })
    }
}
