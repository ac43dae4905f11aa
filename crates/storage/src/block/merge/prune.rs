//! Writes one block again without the rows that go, and copies the row groups that stay.
//!
//! If all streams of a row group stay, its bytes are copied with its part of the line index, and nothing is decoded. If rows
//! have to be tried, they are read up to the first one that goes; if none goes, the row group is copied, too. The line index
//! of the block shows which pages need not be read. So a rewrite costs reading and writing the file, and encoding the row
//! groups that lose rows. If no row goes, nothing is written.

use std::collections::VecDeque;
use std::ops::Range;

use skald_model::{EntryHash, LabelsRef, Timestamp, Verdict};

use super::cursor::{Cursor, Head, Sink};
use super::output::Output;
use super::window::{Selection, StreamTotals, Window};
use super::{MergeOptions, MergeStats, MergeStep, Rewriter, StreamVerdicts};
use crate::block::error::{Result, corrupt};
use crate::block::fetched::FetchedBytes;
use crate::block::format::Column;
use crate::block::groups::{StoredGroup, StoredPage};
use crate::block::meta::BlockMeta;
use crate::block::page;
use crate::block::writer::{ROW_GROUP_LINE_BYTES, RowTotals};

/// The number of the only input.
const INPUT: usize = 0;
/// Row groups with less than this part of the rows of a full one are not copied. Otherwise row groups that lose rows again and
/// again would never become full ones.
const SMALL: usize = 8;

/// Rewrites one block, which becomes one block, or none if no row stays.
pub struct Prune {
    options: MergeOptions,
    cursor: Cursor,
    /// The row groups of the block; each is taken when it is copied.
    groups: Vec<Option<StoredGroup>>,
    /// The next row group without a plan.
    next: usize,
    /// The first stream of that row group.
    first: u32,
    /// The least and the greatest stream id before that row group, as the signed column has them.
    stream_ids: Option<(i64, i64)>,
    /// True while no row was found that goes. Nothing is written until then.
    checks: bool,
    /// The plans that have not been carried out yet.
    plans: VecDeque<GroupPlan>,
    state: PruneState,
    /// The last stream that the output was turned to.
    stream: Option<u32>,
    output: Output,
    stats: MergeStats,
}

/// The plan for one row group.
struct GroupPlan {
    number: usize,
    window: Window,
    action: GroupAction,
}

enum GroupAction {
    /// Skips the row group, because no row stays.
    Skip,
    /// Writes the rows that stay.
    Write,
    /// Copies the row group. Contains, for each stream with rows in other row groups that does not stay as a whole, its number
    /// and its rows here.
    Copy(Vec<(u32, RowTotals)>),
}

/// The current work on the block.
enum PruneState {
    /// Makes or carries out the next plan.
    Choose,
    /// Reads rows to make a plan.
    Check(GroupCheck),
    /// Writes rows.
    Write,
    /// Copies pages.
    Copy(GroupCopy),
    /// Everything is done.
    End,
}

/// The verdicts on the streams of a row group, summed up.
#[derive(Default)]
struct GroupSurvey {
    /// The number of the stream after the last one in the row group.
    end: u32,
    /// True if the last stream has rows in the next row group.
    goes_on: bool,
    any_stays: bool,
    any_goes: bool,
    any_undecided: bool,
    /// The least and the greatest stream id.
    stream_ids: Option<(i64, i64)>,
}

/// Reads rows of a row group until one goes.
struct GroupCheck {
    /// The plan if all rows stay.
    plan: GroupPlan,
    /// The number of the current stream.
    stream: Option<u32>,
    /// Says how the totals of the current stream are found, if it has rows in other row groups.
    totals: Option<StreamTotals>,
    /// For each stream so far that has rows in other row groups its number and its rows here.
    parts: Vec<(u32, RowTotals)>,
    any_gone: bool,
}

/// The copy of a row group.
struct GroupCopy {
    pages: Vec<StoredPage>,
    /// The next page.
    next: usize,
}

impl Sink for GroupCheck {
    fn row(&mut self, timestamp: Timestamp, line: &[u8], metadata: LabelsRef<'_>) -> Result<bool> {
        if let Some(totals) = self.totals
            && let Some((_, part)) = self.parts.last_mut()
        {
            match totals {
                StreamTotals::Counted => {
                    part.row(timestamp, line, metadata, EntryHash::of(timestamp, line, metadata));
                }
                StreamTotals::Reduced | StreamTotals::Copied => part.time(timestamp),
            }
        }
        Ok(true)
    }

    fn gone(&mut self, _: Timestamp, _: &[u8], _: LabelsRef<'_>) {
        self.any_gone = true;
    }

    fn is_full(&self) -> bool {
        self.any_gone
    }
}

impl Prune {
    /// Creates a rewrite of a block that was opened by [`BlockMeta::parse_for_copies`]. If no row goes and it `may_stay`, the
    /// block is left as it is, and nothing is written.
    ///
    /// Returns `None` if row groups of the block can't be copied: the block has another kind of line index than is to be
    /// written, or one that is too large to be read, or its column chunks are out of schema order.
    pub fn new(
        mut meta: BlockMeta,
        verdicts: StreamVerdicts,
        may_stay: bool,
        options: &MergeOptions,
    ) -> Option<Box<Self>> {
        // The result is one block, which needs the same space as the old one. So no limit ends it early.
        let options =
            MergeOptions { target_bytes: u64::MAX / 2, writer_bytes: usize::MAX, ..options.clone() };
        let output = Output::new(&options);
        if !output.can_copy(&meta) || !meta.has_schema_order() {
            return None;
        }
        let groups = std::mem::take(&mut meta.stored_groups);
        Some(Box::new(Self {
            cursor: Cursor::new(INPUT, meta, verdicts, &options),
            options,
            groups,
            next: 0,
            first: 0,
            stream_ids: None,
            checks: may_stay,
            plans: VecDeque::new(),
            state: PruneState::Choose,
            stream: None,
            output,
            stats: MergeStats::default(),
        }))
    }
}

impl Rewriter for Prune {
    fn set_pushes(&mut self, pushes: crate::block::PushList) {
        self.output.set_pushes(pushes);
    }

    /// Does nothing: the input is open from the start.
    fn opened(&mut self, _: usize, _: BlockMeta) {}

    fn fetched(&mut self, _: usize, bytes: FetchedBytes) {
        self.cursor.set_fetched(bytes);
    }

    fn stats(&self) -> MergeStats {
        self.stats
    }

    fn step(&mut self) -> Result<MergeStep> {
        loop {
            if let Some(step) = self.output.take_step() {
                return Ok(step);
            }
            let any_plan = !self.checks && !self.plans.is_empty();
            let fetch = match &mut self.state {
                PruneState::Choose if any_plan => self.carry_out()?,
                PruneState::Choose if self.next == self.cursor.meta().groups.len() => {
                    self.state = PruneState::End;
                    if self.checks {
                        let stream_ids = self.stream_ids.unwrap_or_default();
                        return Ok(MergeStep::Unchanged { stream_ids });
                    }
                    self.output.finish()?;
                    continue;
                }
                PruneState::Choose => self.plan()?,
                PruneState::Check(_) => self.look()?,
                PruneState::Write => self.write()?,
                PruneState::Copy(_) => self.copy()?,
                PruneState::End => return Ok(MergeStep::Done),
            };
            if let Some(ranges) = fetch {
                return Ok(MergeStep::Fetch { input: INPUT, ranges });
            }
        }
    }
}

/// The byte ranges that have to be fetched before the work can go on, if any.
type MissingBytes = Option<Vec<Range<u64>>>;

impl Prune {
    /// Makes a plan for the next row group, or begins to read its rows for that.
    fn plan(&mut self) -> Result<MissingBytes> {
        let cursor = &mut self.cursor;
        let (number, rows) = (self.next, cursor.meta().rows_of_group(self.next));
        let copies = self.groups.get(number).and_then(Option::as_ref).is_some_and(|group| {
            rows.len() >= self.options.block.row_group_rows / SMALL
                || group.bytes.end - group.bytes.start >= (ROW_GROUP_LINE_BYTES / SMALL) as u64
        });
        let window = Window { rows, first: self.first, selection: Selection::MayStay };
        cursor.turn_to(window.clone());
        let survey = survey(cursor, &window)?;
        self.next += 1;
        self.first = survey.end - u32::from(survey.goes_on);
        self.stream_ids = joined_ids(self.stream_ids, survey.stream_ids);
        let stays = || if copies { GroupAction::Copy(Vec::new()) } else { GroupAction::Write };
        let (action, any_goes) = match survey {
            GroupSurvey { any_stays: false, .. } => (GroupAction::Skip, true),
            GroupSurvey { any_goes: true, .. } => (GroupAction::Write, true),
            GroupSurvey { any_undecided: false, .. } => (stays(), false),
            _ if copies || self.checks => {
                cursor.turn_to(Window { selection: Selection::Undecided, ..window.clone() });
                let (plan, parts) = (GroupPlan { number, window, action: stays() }, Vec::new());
                self.state = PruneState::Check(GroupCheck {
                    plan,
                    stream: None,
                    totals: None,
                    parts,
                    any_gone: false,
                });
                return Ok(None);
            }
            _ => (GroupAction::Write, true),
        };
        self.planned(GroupPlan { number, window, action }, any_goes);
        Ok(None)
    }

    fn planned(&mut self, plan: GroupPlan, any_goes: bool) {
        self.plans.push_back(plan);
        self.checks &= !any_goes;
        self.state = PruneState::Choose;
    }

    /// Begins to carry out the next plan.
    fn carry_out(&mut self) -> Result<MissingBytes> {
        let Some(plan) = self.plans.pop_front() else { return Ok(None) };
        self.cursor.turn_to(plan.window);
        match plan.action {
            GroupAction::Skip => {}
            GroupAction::Write => self.state = PruneState::Write,
            GroupAction::Copy(parts) => self.begin_copy(plan.number, &parts)?,
        }
        Ok(None)
    }

    /// Reads rows that have to be tried.
    fn look(&mut self) -> Result<MissingBytes> {
        let (cursor, PruneState::Check(look)) = (&mut self.cursor, &mut self.state) else { return Ok(None) };
        let Some(piece) = cursor.piece()? else {
            self.looked();
            return Ok(None);
        };
        if look.stream.replace(piece.ordinal) != Some(piece.ordinal) {
            look.totals = piece.totals;
            match piece.totals {
                None => {}
                Some(StreamTotals::Counted) => look.parts.push((piece.ordinal, RowTotals::default())),
                Some(_) => look.parts.push((piece.ordinal, RowTotals::of_rows(piece.in_window))),
            }
        }
        match cursor.head()? {
            Head::Fetch => return cursor.plan_fetch().map(Some),
            Head::End => cursor.end_stream(),
            Head::At(_) => {
                let mut stats = MergeStats::default();
                cursor.copy(Timestamp::MAX, look, &mut stats)?;
                self.stats.rows_read += stats.rows_read;
            }
        }
        if look.any_gone {
            self.looked();
        }
        Ok(None)
    }

    /// Completes the plan after its rows were read.
    fn looked(&mut self) {
        let PruneState::Check(look) = std::mem::replace(&mut self.state, PruneState::Choose) else { return };
        let GroupCheck { mut plan, parts, any_gone, .. } = look;
        match &mut plan.action {
            action if any_gone => *action = GroupAction::Write,
            GroupAction::Copy(of_streams) => *of_streams = parts,
            _ => {}
        }
        self.planned(plan, any_gone);
    }

    /// Writes the rows that stay.
    fn write(&mut self) -> Result<MissingBytes> {
        let cursor = &mut self.cursor;
        let Some(piece) = cursor.piece()? else {
            self.state = PruneState::Choose;
            return Ok(None);
        };
        if self.stream.replace(piece.ordinal) != Some(piece.ordinal) {
            self.output.turn_to(piece.labels.clone(), piece.id, piece.whole);
        }
        match cursor.head()? {
            Head::Fetch => return cursor.plan_fetch().map(Some),
            Head::End => cursor.end_stream(),
            Head::At(_) => cursor.copy(Timestamp::MAX, &mut self.output, &mut self.stats)?,
        }
        Ok(None)
    }

    /// Begins to copy a row group. The cursor must be at its start.
    fn begin_copy(&mut self, number: usize, parts: &[(u32, RowTotals)]) -> Result<()> {
        let group = self.groups.get_mut(number).and_then(Option::take);
        let group = group.ok_or_else(|| corrupt("footer", "a row group is not where it was"))?;
        let cursor = &mut self.cursor;
        self.output.copy_group(&group, cursor.meta())?;
        let Window { rows, first, .. } = cursor.window();
        let (mut ordinal, mut row) = (first, rows.start);
        while row < rows.end {
            let part = cursor.part(ordinal)?;
            row = part.rows.end;
            let here = match parts.iter().find(|(number, _)| *number == ordinal) {
                Some((_, part)) => *part,
                None if part.totals.is_some() => RowTotals::of_rows(part.rows.len() as u32),
                None => RowTotals::of(&part.info),
            };
            if self.stream.replace(ordinal) != Some(ordinal) {
                let whole = part.old_totals();
                self.output.turn_to(part.info.labels, part.info.id, whole);
            }
            self.output.copied_rows(&here)?;
            ordinal += 1;
        }
        self.stats.rows_written += group.written.rows;
        self.stats.rows_copied += group.written.rows;
        self.state = PruneState::Copy(GroupCopy { pages: group.pages(), next: 0 });
        Ok(())
    }

    /// Copies pages.
    fn copy(&mut self) -> Result<MissingBytes> {
        let (cursor, PruneState::Copy(copying)) = (&mut self.cursor, &mut self.state) else {
            return Ok(None);
        };
        while let Some(StoredPage { column, bytes }) = copying.pages.get(copying.next) {
            if self.output.is_full() {
                return Ok(None);
            }
            let Some(page) = cursor.fetched().bytes(bytes) else {
                return Ok(Some(vec![copying.next_bytes(self.options.fetch_bytes)]));
            };
            let packed = match column {
                Some(Column::MetadataKey | Column::MetadataValue) if cursor.meta().has_metadata() => {
                    cursor.packed_bytes(&page)?
                }
                _ => page::read(&page).map(|_| 0)?,
            };
            self.output.copy_bytes(&page, packed)?;
            copying.next += 1;
        }
        self.state = PruneState::Choose;
        Ok(None)
    }
}

impl GroupCopy {
    /// Returns the place of the next pages: up to `limit` bytes, but at least one page.
    fn next_bytes(&self, limit: u64) -> Range<u64> {
        let mut pages = self.pages[self.next..].iter().map(|p| &p.bytes);
        let mut range = pages.next().cloned().unwrap_or_default();
        for page in pages {
            if page.end - range.start > limit {
                break;
            }
            range.end = page.end;
        }
        range
    }
}

/// Sums up the verdicts on all streams of a window.
fn survey(cursor: &mut Cursor, window: &Window) -> Result<GroupSurvey> {
    let mut survey = GroupSurvey { end: window.first, ..GroupSurvey::default() };
    let mut row = window.rows.start;
    while row < window.rows.end {
        let part = cursor.part(survey.end)?;
        survey.end += 1;
        row = part.rows.end;
        survey.goes_on = part.info.rows.end > row;
        survey.any_stays |= !matches!(part.verdict, Verdict::Drop);
        survey.any_goes |= matches!(part.verdict, Verdict::Drop);
        survey.any_undecided |= part.is_undecided();
        let id = part.info.id.0 as i64;
        survey.stream_ids = joined_ids(survey.stream_ids, Some((id, id)));
    }
    Ok(survey)
}

fn joined_ids(one: Option<(i64, i64)>, other: Option<(i64, i64)>) -> Option<(i64, i64)> {
    match (one, other) {
        (Some(one), Some(other)) => Some((one.0.min(other.0), one.1.max(other.1))),
        _ => one.or(other),
    }
}
