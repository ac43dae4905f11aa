//! Puts the parts of a record together.

use skald_model::LabelsRef;

use crate::access::Request;
use crate::envelope::{Contents, ERROR_KEYS, Fields};
use crate::exception::Chain;
use crate::level::{DETECTED_LEVEL, Level};
use crate::line_time::{self, LineTime};
use crate::origin::Origin;
use crate::pattern::Pattern;
use crate::{Exception, rank, rows, signature};

/// The header of ASP.NET Core's console or of `java.util.logging`, which is a row of its own.
static HEADER_ROW: Pattern =
    Pattern::new(r"^(?:[a-z]{4}: \S+\[\d+\]|\w{3} \d+, \d{4} [\d:]+.{1,3}[AP]M \S+ \S+)$");

/// What a program logged in one call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The time that its text states.
    pub time: Option<LineTime>,
    /// Its level. That of an exception without one is `Error`.
    pub level: Level,
    /// The rank of the process that wrote it.
    pub rank: Option<u32>,
    /// The text before the stack trace, without headers. If there is none, it is the outermost exception.
    pub message: String,
    /// The fields of its envelopes, and of an access log.
    pub fields: Fields,
    /// Its exception, and then the causes.
    pub exceptions: Vec<Exception>,
}

impl Record {
    /// Reads an entry, or the lines that a [`Joiner`](crate::Joiner) has grouped. `attributes` is the structured metadata of the first.
    pub fn read(line: &str, attributes: LabelsRef<'_>) -> Self {
        let mut contents = Contents::new(line, attributes);
        let rank = Origin::new(LabelsRef::EMPTY, attributes).rank().or_else(|| contents.rank());
        let mut fields = std::mem::take(&mut contents.fields);
        let text = contents.into_text();
        for (name, value) in Request::parse(text.as_bytes()).iter().flat_map(Request::fields) {
            fields.push(name.to_owned(), String::from_utf8_lossy(value).into_owned());
        }

        let rows = rows::split([&*text]);
        let Chain { exceptions, first_row, .. } = Chain::new(&rows);
        let mut statement: Vec<_> =
            rows[..first_row.unwrap_or(rows.len())].iter().map(|row| row.text.trim()).collect();
        if statement.len() > 1 && HEADER_ROW.is_match(statement[0]) {
            statement.remove(0);
        }
        let message = match exceptions.first() {
            Some(exception) if statement.is_empty() => signature::title(&exception.kind, &exception.message),
            _ => statement.join("\n"),
        };

        let detected = attributes.get(DETECTED_LEVEL).and_then(Level::from_name);
        let level = match detected.unwrap_or_else(|| Level::in_line(line.as_bytes())) {
            Level::Unknown if exceptions.iter().any(|exception| !exception.kind.is_empty()) => Level::Error,
            Level::Unknown => Level::in_line(text.as_bytes()),
            level => level,
        };

        let time = line_time::find(line.as_bytes()).or_else(|| line_time::find(text.as_bytes()));
        Self { time, level, rank, message, fields, exceptions }
    }

    /// Returns `true` if it has the level of an error, or a stack trace.
    pub fn is_error(&self) -> bool {
        self.level.is_error() || self.exceptions.iter().any(|exception| !exception.frames.is_empty())
    }

    /// Returns its [signature](crate::signature).
    pub fn signature(&self) -> String {
        let fields = String::from_iter(self.fields.iter().map(|(name, value)| format!("{name}={value} ")));
        // The shape of JSON without a message would be its braces alone.
        if self.exceptions.is_empty() && self.message.starts_with('{') && !fields.is_empty() {
            let error = self.fields.iter().find(|(name, _)| ERROR_KEYS.contains(name));
            let names =
                || self.fields.iter().map(|(name, _)| format!("{name}=…")).collect::<Vec<_>>().join(" ");
            return signature::for_record(
                &error.map_or_else(names, |(_, error)| error.to_owned()),
                &[],
                &fields,
            );
        }
        signature::for_record(&self.message, &self.exceptions, &fields)
    }
}

impl Contents<'_> {
    /// Returns the rank in the text, or else in a field.
    pub fn rank(&self) -> Option<u32> {
        let in_field = |name: &&str| {
            let (_, value) = self.fields.iter().find(|(key, _)| key.rsplit('.').next() == Some(*name))?;
            value.parse().ok()
        };
        rank::parse(&self.message)
            .or_else(|| ["global_rank", "world_rank", "rank", "local_rank"].iter().find_map(in_field))
    }
}
