//! Copy-on-write removal of rows from a single block. Unaffected row groups are copied verbatim.
//!
//! If every stream in a row group is kept, its bytes and its line index entries are copied without
//! re-encoding. If a row filter applies, rows are read up to the first one that it removes. If it removes none, the
//! row group is copied too. The line index prunes pages from this check.
//!
//! A purge therefore costs reading, decompressing and writing the file, plus re-encoding the row groups that
//! lose rows. If no row is removed, it can skip all of that.
//!
//! The caller's filter gives each stream a verdict, which may include a row filter. The line index tells which
//! pages cannot contain the text that a row filter removes.
//!
//! The stream index and the rollup describe the whole block, so they are built anew from all retained rows.
//!
//! Each row group is first planned and then executed, through these states:
//!
//! ```text
//! plan:     Idle → Check → Idle          if the plan depends on a row filter
//! execute:  Idle → Write → Idle          to re-encode the row group
//!           Idle → Copy → Count → Idle   to copy it
//! ```

use std::collections::VecDeque;
use std::ops::Range;

use skald_model::{LabelsRef, Timestamp, Verdict};

use super::cursor::{Cursor, Position, RowOutcome, RowSink};
use super::output::{CopiedRows, Output};
use super::window::{Selection, Window};
use super::{MergeOptions, MergeStats, MergeStep, Rewriter, StreamFilter, StreamIdBounds};
use crate::block::error::{Result, corrupt};
use crate::block::fetched::FetchedBytes;
use crate::block::line_index::complete_for_copy;
use crate::block::meta::BlockMeta;
use crate::block::page;
use crate::block::row_groups::RowGroupLayout;
use crate::block::writer::ROW_GROUP_DATA_BYTES;

/// The index of the only input.
const INPUT: usize = 0;
/// A row group is re-encoded instead of copied if it has less than an eighth of the rows and of the bytes of
/// a full one. Otherwise row groups that repeatedly lose rows would never be combined into full ones.
const MIN_COPY_SIZE_DIVISOR: usize = 8;

/// Removes rows from one block. Produces one block, or none if every row is removed.
pub struct Purge {
    options: MergeOptions,
    cursor: Cursor,
    /// The block's row groups. Each is taken when it is copied.
    groups: Vec<Option<RowGroupLayout>>,
    /// The next row group to plan.
    next_group: usize,
    /// The ordinal of the first stream in that row group.
    first_stream: u32,
    /// The stream IDs in the planned row groups.
    stream_ids: StreamIdBounds,
    /// Whether the result may still be [`MergeStep::Unchanged`]. While this is set, plans are queued but not
    /// executed, so that nothing is written until a row is known to be removed.
    may_be_unchanged: bool,
    /// Plans awaiting execution.
    plans: VecDeque<GroupPlan>,
    state: PurgeState,
    /// The ordinal of the last stream started in the output.
    stream: Option<u32>,
    output: Output,
    stats: MergeStats,
}

/// The plan for one row group.
struct GroupPlan {
    group_index: usize,
    window: Window,
    action: GroupAction,
}

enum GroupAction {
    /// Skip the row group, because all of its rows are removed.
    Skip,
    /// Re-encode the retained rows.
    Write,
    /// Copy the row group verbatim.
    Copy,
}

enum PurgeState {
    /// Ready to create or execute the next plan.
    Idle,
    /// Reading rows to complete a plan.
    Check(GroupCheck),
    /// Re-encoding rows.
    Write,
    /// Waiting for the bytes of a row group to copy.
    Copy(RowGroupLayout),
    /// Reading the rows of the copied row group, for the stream index and the rollup.
    Count,
    Done,
}

/// A summary of the verdicts for the streams in a row group.
#[derive(Default)]
struct GroupVerdicts {
    /// The ordinal of the first stream in the next row group.
    next_stream: u32,
    any_retained: bool,
    any_removed: bool,
    needs_check: bool,
}

/// Scans a row group up to its first removed row.
struct GroupCheck {
    /// The plan to use if no row is removed.
    plan: GroupPlan,
    any_removed: bool,
}

impl RowSink for GroupCheck {
    fn push_row(&mut self, _: Timestamp, _: &[u8], _: LabelsRef<'_>) -> Result<RowOutcome> {
        Ok(RowOutcome::Accepted)
    }

    fn record_removed(&mut self) {
        self.any_removed = true;
    }

    fn is_full(&self) -> bool {
        self.any_removed
    }
}

impl Purge {
    /// Creates a purge of a block opened with [`BlockMeta::parse_for_copy`]. With `skip_if_unchanged`, a
    /// purge that removes no rows writes nothing and returns [`MergeStep::Unchanged`].
    ///
    /// Returns `None` if the row groups cannot be copied: the block lacks one of the line indexes, or they
    /// were too large to load.
    pub fn new(
        mut meta: BlockMeta,
        stream_filter: StreamFilter,
        skip_if_unchanged: bool,
        options: &MergeOptions,
    ) -> Option<Box<Self>> {
        // A purge only removes rows, so its output always fits in one block. Make the limits that would start a new
        // block unreachable.
        let options =
            MergeOptions { target_bytes: u64::MAX / 2, max_writer_bytes: usize::MAX, ..options.clone() };
        if !complete_for_copy(&mut meta.line_indexes) {
            return None;
        }

        let output = Output::new(&options);
        let groups = std::mem::take(&mut meta.row_group_layouts);
        Some(Box::new(Self {
            cursor: Cursor::new(INPUT, meta, stream_filter, &options),
            options,
            groups,
            next_group: 0,
            first_stream: 0,
            stream_ids: StreamIdBounds::default(),
            may_be_unchanged: skip_if_unchanged,
            plans: VecDeque::new(),
            state: PurgeState::Idle,
            stream: None,
            output,
            stats: MergeStats::default(),
        }))
    }
}

impl Rewriter for Purge {
    fn set_pushes(&mut self, pushes: crate::block::PushList) {
        self.output.set_pushes(pushes);
    }

    /// Does nothing: the input is open from the start.
    fn supply_meta(&mut self, _: usize, _: BlockMeta) {}

    fn supply_bytes(&mut self, _: usize, bytes: FetchedBytes) {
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

            let has_ready_plan = !self.may_be_unchanged && !self.plans.is_empty();
            let fetch = match &mut self.state {
                PurgeState::Idle if has_ready_plan => self.execute_next_plan()?,
                PurgeState::Idle if self.next_group == self.cursor.meta().row_groups.len() => {
                    self.state = PurgeState::Done;
                    if self.may_be_unchanged {
                        return Ok(MergeStep::Unchanged { stream_ids: self.stream_ids.min_max() });
                    }
                    self.output.finish()?;
                    continue;
                }
                PurgeState::Idle => self.plan_next_group()?,
                PurgeState::Check(_) => self.check_rows()?,
                PurgeState::Write | PurgeState::Count => self.emit_rows()?,
                PurgeState::Copy(_) => self.copy_group()?,
                PurgeState::Done => return Ok(MergeStep::Done),
            };
            if let Some(ranges) = fetch {
                return Ok(MergeStep::Fetch { input: INPUT, ranges });
            }
        }
    }
}

/// The byte ranges that must be fetched before work can continue, if any.
type PendingFetch = Option<Vec<Range<u64>>>;

impl Purge {
    /// Plans the next row group, or starts a check if the plan depends on its rows.
    fn plan_next_group(&mut self) -> Result<PendingFetch> {
        let group_index = self.next_group;
        let rows = self.cursor.meta().row_group_rows(group_index);
        let can_copy = self.can_copy(group_index, rows.len());
        let window = Window { rows, first_stream: self.first_stream, selection: Selection::MaybeRetained };

        let verdicts = self.summarize_verdicts(&window)?;
        self.next_group += 1;
        self.first_stream = verdicts.next_stream;

        let action = if can_copy { GroupAction::Copy } else { GroupAction::Write };
        let plan = GroupPlan { group_index, window, action };
        if !verdicts.any_retained {
            self.queue_change(plan, GroupAction::Skip);
        } else if verdicts.any_removed {
            self.queue_change(plan, GroupAction::Write);
        } else if !verdicts.needs_check {
            self.plans.push_back(plan);
        } else if can_copy || self.may_be_unchanged {
            self.cursor.set_window(Window { selection: Selection::NeedsCheck, ..plan.window.clone() });
            self.state = PurgeState::Check(GroupCheck { plan, any_removed: false });
        } else {
            // The row group is too small to copy and output is written in any case, so a check would save
            // nothing.
            self.queue_change(plan, GroupAction::Write);
        }
        Ok(None)
    }

    /// Returns `true` if a row group with `rows` rows has a known layout and is large enough to be copied.
    fn can_copy(&self, group_index: usize, rows: usize) -> bool {
        let Some(Some(group)) = self.groups.get(group_index) else { return false };
        let min_rows = self.options.block.row_group_rows / MIN_COPY_SIZE_DIVISOR;
        let min_bytes = (ROW_GROUP_DATA_BYTES / MIN_COPY_SIZE_DIVISOR) as u64;
        rows >= min_rows || group.bytes.end - group.bytes.start >= min_bytes
    }

    /// Moves the cursor to `window`, summarizes the verdicts for its streams, and records their IDs.
    fn summarize_verdicts(&mut self, window: &Window) -> Result<GroupVerdicts> {
        self.cursor.set_window(window.clone());

        let mut verdicts = GroupVerdicts { next_stream: window.first_stream, ..GroupVerdicts::default() };
        let mut row = window.rows.start;
        while row < window.rows.end {
            let stream = self.cursor.window_stream(verdicts.next_stream)?;
            verdicts.any_retained |= !matches!(stream.verdict, Verdict::Drop);
            verdicts.any_removed |= matches!(stream.verdict, Verdict::Drop);
            verdicts.needs_check |= stream.needs_check();
            self.stream_ids.add(stream.info.id);

            row = stream.rows.end;
            let continues_in_next_group = stream.info.rows.end > row;
            if !continues_in_next_group {
                verdicts.next_stream += 1;
            }
        }
        Ok(verdicts)
    }

    /// Queues `plan` with an `action` that removes rows.
    fn queue_change(&mut self, plan: GroupPlan, action: GroupAction) {
        self.plans.push_back(GroupPlan { action, ..plan });
        self.may_be_unchanged = false;
    }

    /// Starts executing the oldest queued plan.
    fn execute_next_plan(&mut self) -> Result<PendingFetch> {
        let Some(plan) = self.plans.pop_front() else { return Ok(None) };
        match plan.action {
            GroupAction::Skip => {}
            GroupAction::Write => {
                self.cursor.set_window(plan.window);
                self.state = PurgeState::Write;
            }
            GroupAction::Copy => {
                let group = self.groups.get_mut(plan.group_index).and_then(Option::take);
                let group =
                    group.ok_or_else(|| corrupt("footer", "row group is not at its recorded offset"))?;
                self.cursor.set_window(Window { selection: Selection::All, ..plan.window });
                self.state = PurgeState::Copy(group);
            }
        }
        Ok(None)
    }

    /// Reads the next rows of the row group being checked.
    fn check_rows(&mut self) -> Result<PendingFetch> {
        let PurgeState::Check(check) = &mut self.state else { return Ok(None) };
        let cursor = &mut self.cursor;
        if cursor.current_span()?.is_none() {
            self.finish_check();
            return Ok(None);
        }

        match cursor.peek()? {
            Position::NeedsFetch => return cursor.plan_fetch().map(Some),
            Position::End => cursor.next_span(),
            Position::At(_) => {
                let mut stats = MergeStats::default();
                cursor.emit_rows(Timestamp::MAX, check, &mut stats)?;
                self.stats.rows_read += stats.rows_read;
            }
        }
        if check.any_removed {
            self.finish_check();
        }
        Ok(None)
    }

    /// Completes the plan with the result of the check.
    fn finish_check(&mut self) {
        let PurgeState::Check(check) = std::mem::replace(&mut self.state, PurgeState::Idle) else { return };
        if check.any_removed {
            self.queue_change(check.plan, GroupAction::Write);
        } else {
            self.plans.push_back(check.plan);
        }
    }

    /// Passes the next retained rows to the output, which encodes them unless they were copied.
    fn emit_rows(&mut self) -> Result<PendingFetch> {
        let cursor = &mut self.cursor;
        let Some(span) = cursor.current_span()? else {
            self.state = PurgeState::Idle;
            return Ok(None);
        };
        if self.stream != Some(span.ordinal) {
            self.stream = Some(span.ordinal);
            self.output.start_stream(span.labels.clone(), span.id, 0);
        }

        match cursor.peek()? {
            Position::NeedsFetch => return cursor.plan_fetch().map(Some),
            Position::End => cursor.next_span(),
            Position::At(_) if matches!(self.state, PurgeState::Count) => {
                cursor.emit_rows(Timestamp::MAX, &mut CopiedRows(&mut self.output), &mut self.stats)?;
            }
            Position::At(_) => cursor.emit_rows(Timestamp::MAX, &mut self.output, &mut self.stats)?,
        }
        Ok(None)
    }

    /// Copies a row group, after verifying the checksums of its pages.
    fn copy_group(&mut self) -> Result<PendingFetch> {
        let PurgeState::Copy(group) = &self.state else { return Ok(None) };
        let fetched = self.cursor.fetched();
        let Some(bytes) = fetched.get_bytes(&group.bytes) else {
            return Ok(Some(vec![group.bytes.clone()]));
        };
        for range in group.pages() {
            page::read(fetched.get(range)?)?;
        }

        self.output.copy_group(group, &bytes, self.cursor.meta())?;
        self.stats.rows_copied += group.meta.num_rows;
        self.state = PurgeState::Count;
        Ok(None)
    }
}
