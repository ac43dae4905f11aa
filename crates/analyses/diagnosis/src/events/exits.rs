//! Reads the lines in which a launcher, such as `torchrun` or `srun`, reports that a process has ended.

use skald_records::pattern::Pattern;

use crate::events::event::{Fault, Role, Severity};
use crate::events::messages::{Meaning, Meanings};
use crate::reading::known::{self, Category};
use crate::reading::line::Origin;
use crate::reading::workers::{Roster, WorkerId};

const SIGINT: i32 = 2;
const SIGABRT: i32 = 6;
pub(super) const SIGKILL: i32 = 9;
const SIGSEGV: i32 = 11;
const SIGTERM: i32 = 15;
/// Shells and container runtimes report a signal as this exit code plus its number.
const SIGNAL_EXIT_BASE: i32 = 128;
const MAX_SIGNAL: i32 = 31;
const SIGNALS: [(i32, &str); 9] = [
    (1, "SIGHUP"),
    (SIGINT, "SIGINT"),
    (4, "SIGILL"),
    (SIGABRT, "SIGABRT"),
    (7, "SIGBUS"),
    (8, "SIGFPE"),
    (SIGKILL, "SIGKILL"),
    (SIGSEGV, "SIGSEGV"),
    (SIGTERM, "SIGTERM"),
];

static CODE: Pattern = Pattern::new(r"(?i)^.*(?:code|status|return value|\brc)[ =:]+(-?\d{1,9})");
static SIGNAL: Pattern = Pattern::new(r"signal (\w+)|: (Killed|Out Of Memory|Terminated|Segmentation fault)");
static RANK: Pattern = Pattern::new(r"(?:[Pp]rocess|rank|task) (\d+)[ :]");
static LOCAL_RANK: Pattern = Pattern::new(r"local_rank: (\d+)");
/// The row of torchrun's report that precedes the exit code.
static REPORTED_RANK: Pattern = Pattern::new(r"^ +rank +: (\d+) \(local_rank");

/// Remembers what a launcher has said before an exit.
#[derive(Default)]
pub(super) struct ExitReader {
    reported_rank: Option<u32>,
    /// Whether the launcher has resorted to SIGKILL.
    is_forcing: bool,
}

/// The end of a process, as its launcher reports it.
pub(super) struct Exit {
    pub(super) fault: Fault,
    pub(super) headline: String,
    rank: Option<u32>,
    local_rank: Option<u32>,
}

impl ExitReader {
    /// Returns the exit that the next row reports.
    pub(super) fn read(&mut self, text: &str, meanings: Meanings) -> Option<Exit> {
        self.reported_rank = number(&REPORTED_RANK, text).or(self.reported_rank);
        self.is_forcing |= text.starts_with("Unable to shutdown process");
        if !meanings.has(Meaning::Exit) || meanings.has(Meaning::Paused) {
            return None;
        }

        let code = number(&CODE, text);
        let signal = match code {
            Some(code) => signal_from_code(code),
            None => signal_from_text(text),
        };
        let role = match signal {
            _ if meanings.has(Meaning::Interrupted) => Role::Interrupted,
            Some(SIGKILL) if self.is_forcing => Role::Terminated,
            _ => role(signal),
        };
        let headline = match signal {
            Some(signal) => describe(signal, text),
            None => format!("exited with code {}", code.unwrap_or(1)),
        };

        Some(Exit {
            fault: Fault { severity: Severity::Fatal, role },
            headline,
            rank: number(&RANK, text).or(self.reported_rank.take()),
            local_rank: number(&LOCAL_RANK, text),
        })
    }
}

impl Exit {
    /// Returns the worker that has ended. `origin` wrote the report.
    pub(super) fn worker(&self, origin: &Origin, roster: &Roster) -> WorkerId {
        let reporter = roster.resolve(origin);
        let rank = if reporter.is_known() { self.rank } else { self.rank.or(self.local_rank) };
        if rank.is_none() {
            return reporter;
        }
        roster.resolve(&Origin { rank, host: origin.host.clone() })
    }
}

pub(super) fn role(signal: Option<i32>) -> Role {
    match signal {
        Some(SIGINT) => Role::Interrupted,
        Some(SIGTERM) => Role::Terminated,
        // SIGABRT is not a kill from outside: a process raises it itself, usually after logging the reason.
        None | Some(SIGABRT) => Role::Exit,
        Some(_) => Role::Killed,
    }
}

fn number<T: std::str::FromStr>(pattern: &Pattern, text: &str) -> Option<T> {
    pattern.capture(text)?.parse().ok()
}

pub(super) fn signal_from_code(code: i32) -> Option<i32> {
    // Python negates the number of a signal.
    if code < 0 {
        return code.checked_neg();
    }
    let signal = code - SIGNAL_EXIT_BASE;
    (1..=MAX_SIGNAL).contains(&signal).then_some(signal)
}

fn signal_from_text(text: &str) -> Option<i32> {
    match SIGNAL.capture(text)? {
        "Killed" | "Out Of Memory" => Some(SIGKILL),
        "Terminated" => Some(SIGTERM),
        "Segmentation fault" => Some(SIGSEGV),
        name => match SIGNALS.iter().find(|(_, known)| *known == name) {
            Some((number, _)) => Some(*number),
            None => name.parse().ok(),
        },
    }
}

pub(super) fn describe(signal: i32, text: &str) -> String {
    match SIGNALS.iter().find(|(number, _)| *number == signal) {
        Some((SIGKILL, _))
            if known::built_in(text)
                .is_some_and(|known| known.category == Some(Category::OutOfMemory) && !known.guess) =>
        {
            "killed because it ran out of memory (OOMKilled)".to_owned()
        }
        Some((SIGKILL, _)) => "killed by SIGKILL (signal 9), which often means out of memory".to_owned(),
        Some((_, name)) => format!("ended by {name} (signal {signal})"),
        None => format!("ended by signal {signal}"),
    }
}
