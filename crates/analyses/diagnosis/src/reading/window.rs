//! Which lines of a long run are evidence. The server queries these windows, and `skald runs PATH` fills them as it reads.

use skald_records::pattern::Pattern;

use crate::reading::line::Line;
use crate::reading::marks::{MARK, NAN_PATTERN, has_nan};

static STAGE: Pattern = Pattern::new(r"(?i)saving|checkpoint|evaluat|validat|max_pause");

/// The lines of one kind that a diagnosis needs, apart from the first and the last of each source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Window {
    /// The last errors.
    Errors,
    /// The last steps, which show how far each worker has come.
    Progress,
    /// The first losses that are not finite.
    Divergence,
    /// The last announcements of checkpoints, evaluations and pauses.
    Stages,
}

impl Window {
    /// All windows.
    pub const ALL: [Self; 4] = [Self::Errors, Self::Progress, Self::Divergence, Self::Stages];

    /// The lines before and after the last error and the last step that are evidence too: the trace, and how the work went on.
    pub const CONTEXT_LINES: usize = 250;

    /// Returns the number of its lines.
    pub fn max_lines(self) -> usize {
        match self {
            Self::Errors => 2000,
            Self::Progress | Self::Divergence => 200,
            Self::Stages => 20,
        }
    }

    /// Returns `true` if it has the first such lines instead of the last.
    pub fn keeps_first(self) -> bool {
        self == Self::Divergence
    }

    /// Returns `true` if it has [`Self::CONTEXT_LINES`].
    pub fn has_context(self) -> bool {
        matches!(self, Self::Errors | Self::Progress)
    }

    /// Returns `true` if `line` is of its kind.
    pub fn admits(self, line: &Line) -> bool {
        match self {
            Self::Errors => line.level.is_error(),
            Self::Progress => MARK.is_match(&line.text),
            Self::Divergence => has_nan(&line.text),
            Self::Stages => STAGE.is_match(&line.text),
        }
    }

    /// Returns the LogQL stage that selects such lines.
    pub fn filter(self) -> String {
        let pattern = match self {
            Self::Errors => return r#"| detected_level=~"error|critical|fatal""#.to_owned(),
            Self::Progress => MARK.as_str(),
            Self::Divergence => NAN_PATTERN,
            Self::Stages => STAGE.as_str(),
        };
        format!("|~ `{pattern}`")
    }
}
