//! Reads which process of a distributed job wrote a line, and for which run.
//!
//! A *launcher*, such as `torchrun` or `mpirun`, starts the processes of a job and prefixes each line with the
//! rank of the process that wrote it. The collector reads every line, so nothing here uses a regex.
//!
//! ```
//! let line = "[1,12]<stderr>:out of memory";
//! let prefix = skald_records::launcher::Prefix::parse(line.as_bytes()).unwrap();
//! assert_eq!([&line[prefix.rank], &line[prefix.len..]], ["12", "out of memory"]);
//! ```

use std::ops::Range;
use std::sync::LazyLock;

use memchr::memchr;
use memchr::memmem::Finder;

const MAX_RANK_DIGITS: usize = 6;

/// A longer number in brackets is more likely a process ID than a rank of MPICH.
const MAX_MPICH_RANK_DIGITS: usize = 3;

/// Maximum length of a host or job name in a prefix.
const MAX_NAME_BYTES: usize = 96;

/// The width to which a Rust backtrace pads its frame numbers.
const BACKTRACE_INDEX_WIDTH: usize = 4;

/// Maximum number of spaces before a rank of `srun`.
const MAX_SRUN_PADDING: usize = 3;

/// The accepted lengths of a run ID, which identifies a training run in a tracker such as MLflow.
const RUN_ID_BYTES: Range<usize> = 4..129;

static RUN: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(b"run"));

/// The prefix by which a launcher identifies a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prefix {
    /// The digits of the rank, without leading zeros.
    pub rank: Range<usize>,
    /// The length of the prefix, excluding a space after it.
    pub len: usize,
}

/// Finds the ID after `run_id=` or `/runs/`. An exact `run_id` key wins over a path and over a longer key
/// such as `parent_run_id`. Otherwise the ID would hide the line's real `run_id` field in queries.
pub fn find_run_id(line: &[u8]) -> Option<Range<usize>> {
    let mut fallback = None;
    for start in RUN.find_iter(line) {
        let before = &line[..start];
        let mut cursor = Cursor { line, offset: start };

        if cursor.eat(b"run_id") {
            let id = cursor.assigned_run_id();
            let is_longer_key =
                before.last().is_some_and(|byte| byte.is_ascii_alphanumeric() || *byte == b'_');
            if id.is_some() && !is_longer_key {
                return id;
            }
            fallback = fallback.or(id);
        } else if before.ends_with(b"/") && !before.ends_with(b".0/mlflow/") && cursor.eat(b"runs/") {
            // MLflow's REST paths, such as `/api/2.0/mlflow/runs/create`, are excluded: they hold no ID.
            fallback = fallback.or(cursor.run_id(b"_.-"));
        }
    }
    fallback
}

impl Prefix {
    /// Parses the prefix of a line. Launchers can be nested, as in `1: [default3]:[rank11]: `. The innermost
    /// rank wins, because it identifies the process.
    pub fn parse(line: &[u8]) -> Option<Self> {
        let mut prefix = Self::parse_outermost(line)?;
        loop {
            let mut cursor = Cursor { line, offset: prefix.len };
            cursor.eat(b" ");
            match cursor.role_prefix() {
                Some(rank) => prefix = Self { rank, len: cursor.offset },
                None => return Some(prefix),
            }
        }
    }

    /// Parses only the outermost prefix.
    pub fn parse_outermost(line: &[u8]) -> Option<Self> {
        Self::parse_launcher(line).or_else(|| Self::parse_with(line, Cursor::script_prefix))
    }

    /// Like [`Self::parse_outermost`], without the prefixes that programs write themselves, such as `[Rank 2]`.
    pub fn parse_launcher(line: &[u8]) -> Option<Self> {
        match line.first()? {
            b'[' => Self::parse_with(line, Cursor::role_prefix)
                .or_else(|| Self::parse_with(line, Cursor::mpi_prefix)),
            b' ' | b'0'..=b'9' => Self::parse_with(line, Cursor::srun_prefix)
                .or_else(|| Self::parse_with(line, Cursor::host_prefix)),
            b'a'..=b'z' | b'R' => Self::parse_with(line, Cursor::host_prefix),
            _ => None,
        }
    }

    #[inline]
    fn parse_with<'l>(
        line: &'l [u8],
        format: impl FnOnce(&mut Cursor<'l>) -> Option<Range<usize>>,
    ) -> Option<Self> {
        let mut cursor = Cursor { line, offset: 0 };
        let rank = format(&mut cursor)?;
        Some(Self { rank, len: cursor.offset })
    }
}

/// A position in a line. After a method returns `None`, the position is unspecified.
///
/// Each `*_prefix` method consumes one launcher's prefix, and returns the range of the rank within the line.
struct Cursor<'l> {
    line: &'l [u8],
    offset: usize,
}

impl Cursor<'_> {
    /// torchrun's `[default0]:`, and PyTorch's own `[rank0]:`.
    fn role_prefix(&mut self) -> Option<Range<usize>> {
        self.require(b"[")?;
        let role_len = self.eat_while(MAX_NAME_BYTES, |byte| byte.is_ascii_alphabetic() || byte == b'_');
        if role_len == 0 {
            return None;
        }

        let rank = self.rank()?;
        self.require(b"]:")?;
        Some(rank)
    }

    /// Open MPI's `[1,0]<stdout>:` and `[job@1,0]<stdout>:`, horovodrun's `[0]<stderr>:`, and MPICH's `[0] `.
    fn mpi_prefix(&mut self) -> Option<Range<usize>> {
        self.eat(b"[");
        let head = &self.line[..self.line.len().min(MAX_NAME_BYTES)];
        let comma = memchr(b',', &head[..memchr(b']', head)?]);
        if let Some(comma) = comma {
            self.offset = comma + 1;
        }
        let rank = self.rank()?;
        self.require(b"]")?;

        let is_mpich = comma.is_none() && rank.len() <= MAX_MPICH_RANK_DIGITS && self.is_at_space();
        (is_mpich || self.eat(b"<stdout>:") || self.eat(b"<stderr>:")).then_some(rank)
    }

    /// `srun --label`, which pads the rank to the width of the highest one: `12: `, ` 3: `.
    fn srun_prefix(&mut self) -> Option<Range<usize>> {
        let padding = self.eat_while(MAX_SRUN_PADDING, |byte| byte == b' ');
        let rank = self.rank()?;
        self.require(b":")?;
        if !self.is_at_space() {
            return None;
        }

        // The frames of a Rust backtrace are numbered in the same way, with a width of four.
        let is_backtrace_frame = padding > 0
            && rank.end == BACKTRACE_INDEX_WIDTH
            && is_rust_symbol(self.line[self.offset..].trim_ascii_start());
        if is_backtrace_frame { None } else { Some(rank) }
    }

    /// pdsh, which DeepSpeed uses, names the host: `worker-1: [rank8]:`. So does PALS: `nid001234 8: `.
    fn host_prefix(&mut self) -> Option<Range<usize>> {
        let head = &self.line[..self.line.len().min(MAX_NAME_BYTES)];
        self.offset = memchr(b' ', head)? + 1;
        if self.line.get(self.offset).is_some_and(u8::is_ascii_digit)
            && is_cray_node(&head[..self.offset - 1])
        {
            return self.srun_prefix();
        }

        let is_host = head[..self.offset].ends_with(b": ") && self.line[self.offset..].starts_with(b"[rank");
        if is_host { self.role_prefix() } else { None }
    }

    /// accelerate, Lightning and many scripts: `[RANK 0]`, `[rank: 0]`, `Rank 0:`, `rank=0`.
    fn script_prefix(&mut self) -> Option<Range<usize>> {
        self.eat(b"[");
        if !(self.eat(b"rank") || self.eat(b"Rank") || self.eat(b"RANK")) {
            return None;
        }

        self.eat_while(2, |byte| b" =:".contains(&byte));
        let rank = self.rank()?;
        // The world size, as in `[rank 0/8]`.
        if self.eat(b"/") {
            self.rank();
        }
        self.eat(b"]");
        self.eat(b":");
        Some(rank)
    }

    /// Consumes a number, and returns its range without leading zeros. The last digit is always kept.
    fn rank(&mut self) -> Option<Range<usize>> {
        let start = self.offset;
        let digits = self.eat_while(MAX_RANK_DIGITS + 1, |byte| byte.is_ascii_digit());
        if !(1..=MAX_RANK_DIGITS).contains(&digits) {
            return None;
        }

        let zeros = self.line[start..self.offset - 1].iter().take_while(|byte| **byte == b'0').count();
        Some(start + zeros..self.offset)
    }

    /// The value after the key `run_id`, as in `=ID` or `": "ID`.
    fn assigned_run_id(&mut self) -> Option<Range<usize>> {
        self.eat_while(1, is_quote);
        let separator_len = self.eat_while(usize::MAX, |byte| b" =:".contains(&byte));
        if separator_len == 0 {
            return None;
        }

        self.eat_while(1, is_quote);
        self.run_id(b"_.-:+")
    }

    /// Consumes an ID of letters, digits and `punctuation`. Trailing `.` and `:` belong to the sentence
    /// around it.
    fn run_id(&mut self, punctuation: &[u8]) -> Option<Range<usize>> {
        let start = self.offset;
        if !self.line.get(start)?.is_ascii_alphanumeric() {
            return None;
        }

        self.eat_while(RUN_ID_BYTES.end, |byte| byte.is_ascii_alphanumeric() || punctuation.contains(&byte));
        let len = self.line[start..self.offset].iter().rposition(|byte| !b".:".contains(byte))? + 1;
        RUN_ID_BYTES.contains(&len).then_some(start..start + len)
    }

    fn is_at_space(&self) -> bool {
        self.line.get(self.offset).is_none_or(|byte| *byte == b' ')
    }

    #[inline]
    fn require(&mut self, text: &[u8]) -> Option<()> {
        self.eat(text).then_some(())
    }

    fn eat(&mut self, text: &[u8]) -> bool {
        let is_match = self.line[self.offset..].starts_with(text);
        if is_match {
            self.offset += text.len();
        }
        is_match
    }

    /// Skips up to `max` matching bytes, and returns their number.
    fn eat_while(&mut self, max: usize, predicate: impl Fn(u8) -> bool) -> usize {
        let count = self.line[self.offset..].iter().take(max).take_while(|byte| predicate(**byte)).count();
        self.offset += count;
        count
    }
}

fn is_cray_node(name: &[u8]) -> bool {
    name.first().is_some_and(u8::is_ascii_lowercase)
        && name.iter().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'))
        && name.windows(3).any(|run| run.iter().all(u8::is_ascii_digit))
}

fn is_quote(byte: u8) -> bool {
    matches!(byte, b'"' | b'\'')
}

/// Returns `true` if `text` starts like a symbol or an address in a Rust backtrace.
fn is_rust_symbol(text: &[u8]) -> bool {
    let word = &text[..memchr(b' ', text).unwrap_or(text.len())];
    word.windows(2).any(|pair| pair == b"::")
        || [&b"0x"[..], b"<", b"_", b"rust_"].iter().any(|start| word.starts_with(start))
        || text == b"main"
}

/// Returns the length of a leading tag that identifies a process without giving its rank, or 0: Ray's and vLLM's `(Worker pid=1)`,
/// kubectl's `[pod/web/main]`, Compose's `web-1  |`, or pdsh's `node0:`.
pub fn process_tag_len(text: &[u8]) -> usize {
    const MAX_TAG_BYTES: usize = 256;

    let head = &text[..text.len().min(MAX_TAG_BYTES)];
    let end = if head.starts_with(b"(") {
        memchr(b')', head).filter(|end| memchr::memmem::find(&head[..*end], b"pid=").is_some())
    } else if head.starts_with(b"[pod/") {
        memchr(b']', head)
    } else if let Some(bar) = memchr(b'|', head).filter(|bar| is_replica(&head[..*bar])) {
        Some(bar)
    } else {
        memchr(b':', head)
            .filter(|end| is_host(&head[..*end]) && text.get(*end + 1).is_none_or(|byte| *byte == b' '))
    };
    end.map_or(0, |end| end + 1)
}

fn is_replica(column: &[u8]) -> bool {
    let name = column.trim_ascii_end();
    matches!(name, [b'a'..=b'z', .., b'-' | b'_', b'1'..=b'9'])
        && name.len() < column.len()
        && !name.contains(&b' ')
}

/// A name must end with a digit, to tell it from that of an exception. `python3:` and `slurmstepd-gpu1:` begin a message of that program.
fn is_host(name: &[u8]) -> bool {
    let is_name = name.first().is_some_and(u8::is_ascii_lowercase)
        && !name.starts_with(b"python")
        && !name.starts_with(b"slurmstepd");
    let is_address = name.split(|byte| *byte == b'.').count() == 4;
    (is_name || is_address)
        && name.last().is_some_and(u8::is_ascii_digit)
        && name.iter().all(|byte| matches!(*byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'))
}
