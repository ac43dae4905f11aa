//! Finds the rank behind a timeout from the sequence numbers of NCCL's collectives.
//!
//! Each rank that waits too long names its collective. In recent versions of PyTorch, it also makes all others report how far they got:
//!
//! ```text
//! rank 0   timeout: WorkNCCL(SeqNum=812, OpType=ALLREDUCE, NumelIn=4096, …
//! rank 1   Last enqueued NCCL work: 812, last completed NCCL work: 811       waits too
//! rank 2   Last enqueued NCCL work: 811, last completed NCCL work: 811       never arrived
//! ```

use std::collections::BTreeMap;

use skald_records::pattern::Pattern;

use crate::events::event::Event;
use crate::outcome::finding::{Confidence, Finding, FindingKind};
use crate::reading::workers::WorkerId;

const MAX_FINDINGS: usize = 8;

static COLLECTIVE: Pattern = Pattern::new(r"timeout: WorkNCCL\((SeqNum=\d+, OpType=\w+(?:, NumelIn=\d+)?)");
static ENQUEUED: Pattern = Pattern::new(r"[Ll]ast enqueued (?:NCCL )?work: (-?\d+)");
static COMPLETED: Pattern = Pattern::new(r"last completed (?:NCCL )?work: (-?\d+)");
static SEQUENCE_NUMBER: Pattern = Pattern::new(r"SeqNum=(\d+)");
/// Operations whose kind or size differs between ranks by design.
static ASYMMETRIC: Pattern = Pattern::new("SEND|RECV|COALESCED|ALLTOALL");
/// Older versions of PyTorch name the rank only within the message.
static RANK: Pattern = Pattern::new(r"^\[[^\]]*Rank (\d+)\]");

/// What the ranks say about their collectives.
#[derive(Default)]
pub(crate) struct Reports<'a> {
    timeouts: BTreeMap<WorkerId, Timeout<'a>>,
    positions: BTreeMap<WorkerId, Position<'a>>,
}

struct Timeout<'a> {
    event: &'a Event<'a>,
    collective: &'a str,
}

struct Position<'a> {
    event: &'a Event<'a>,
    enqueued: i64,
    completed: i64,
}

impl<'a> Position<'a> {
    fn parse(event: &'a Event<'a>) -> Option<Self> {
        let number = |pattern: &Pattern| pattern.capture(&event.text)?.parse().ok();
        Some(Self { event, enqueued: number(&ENQUEUED)?, completed: number(&COMPLETED)? })
    }
}

impl<'a> Reports<'a> {
    pub(crate) fn new(faults: &[&'a Event<'a>]) -> Self {
        let mut reports = Self::default();
        for event in faults {
            let Some(worker) = reporter(event) else { continue };
            if let Some(collective) = COLLECTIVE.capture(&event.text) {
                reports.timeouts.entry(worker).or_insert(Timeout { event, collective });
            } else if let Some(position) = Position::parse(event) {
                reports.positions.entry(worker).or_insert(position);
            }
        }
        reports
    }

    /// Blames the ranks that wait for nothing and are furthest behind, unless they are the majority.
    pub(crate) fn late_ranks(&self) -> Option<Vec<Finding>> {
        let awaited = self.timeouts.values().next()?.collective;
        let mut late: Vec<_> =
            self.positions.iter().filter(|(worker, _)| !self.timeouts.contains_key(worker)).collect();
        let ranks = self.timeouts.len() + late.len();

        let sequence_number: i64 = SEQUENCE_NUMBER.capture(awaited)?.parse().ok()?;
        late.retain(|(_, position)| {
            position.enqueued == position.completed && position.enqueued < sequence_number
        });
        let lowest = late.iter().map(|(_, position)| position.enqueued).min()?;
        late.retain(|(_, position)| position.enqueued == lowest);

        let message = format!(
            "never reached the NCCL collective in which the others timed out ({awaited}); its last was {lowest}"
        );
        let findings = late
            .iter()
            .map(|(worker, position)| finding(worker, position.event, FindingKind::Silent, &message));
        (2 * late.len() <= ranks).then(|| findings.take(MAX_FINDINGS).collect())
    }

    /// Blames the one rank that timed out in another collective than all the others, which must number at least two.
    pub(crate) fn mismatched_rank(&self) -> Option<Vec<Finding>> {
        let mut by_collective = BTreeMap::<_, Vec<_>>::new();
        for (worker, timeout) in &self.timeouts {
            by_collective.entry(timeout.collective).or_default().push((worker, timeout));
        }

        let lacks_a_rank = self.timeouts.keys().zip(0..).any(|(worker, rank)| worker.rank != Some(rank));
        if lacks_a_rank || by_collective.keys().any(|collective| ASYMMETRIC.is_match(collective)) {
            return None;
        }

        let groups: Vec<_> = by_collective.values().map(Vec::as_slice).collect();
        let ([[(worker, own)], [(_, usual), _, ..]] | [[(_, usual), _, ..], [(worker, own)]]) = groups[..]
        else {
            return None;
        };
        let message = format!(
            "timed out in another NCCL collective ({}) than all others ({})",
            own.collective, usual.collective
        );
        Some(vec![finding(worker, own.event, FindingKind::Error, &message)])
    }
}

fn reporter(event: &Event<'_>) -> Option<WorkerId> {
    if event.worker.is_known() {
        return Some(event.worker.clone());
    }
    Some(WorkerId::for_rank(RANK.capture(&event.text)?.parse().ok()?))
}

fn finding(worker: &WorkerId, event: &Event<'_>, kind: FindingKind, message: &str) -> Finding {
    Finding {
        worker: worker.to_string(),
        message: message.to_owned(),
        confidence: Confidence::Medium,
        ..event.to_finding(kind)
    }
}
