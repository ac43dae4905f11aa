//! Reads Slurm's *accounting*: what `sacct` says about each job.

use std::collections::BTreeMap;

use skald_formats::state_report::{State, StateReport, count_gpus};
use skald_model::Timestamp;
use skald_model::time::SECOND;
use skald_records::pattern::Pattern;

use crate::reading::job::Job;
use crate::reading::paths::{RunFile, suffixes};
use crate::reading::times::full_time;

/// The states that a narrow column cuts off.
const CUT_STATES: [&str; 6] =
    [OUT_OF_MEMORY, "CANCELLED", "COMPLETED", "NODE_FAIL", "BOOT_FAIL", "PREEMPTED"];
const OUT_OF_MEMORY: &str = "OUT_OF_MEMORY";
const MAX_FIELD_BYTES: usize = 8 << 10;

static LONG_NUMBER: Pattern = Pattern::new(r"\d{3,}(?:[_-]\d+)?");

/// The state reports of Slurm jobs, from the output of `sacct`.
#[derive(Debug, Default)]
pub struct Accounting {
    /// By the directory of the file, with a final slash. Clusters number their jobs independently.
    tables: BTreeMap<String, Table>,
}

#[derive(Debug, Default)]
struct Table {
    /// The position of the job ID among the fields of a row.
    id_column: usize,
    /// The header, if it is delimited by `|`. Aligned columns are cut off, and commas also occur within fields.
    columns: Vec<String>,
    jobs: BTreeMap<String, Observation>,
}

#[derive(Debug)]
struct Observation {
    time: Timestamp,
    report: StateReport,
    /// The attempts before that of `report`.
    earlier: Vec<StateReport>,
}

impl Accounting {
    /// The columns of `sacct --format` that are read. Only the first two are required.
    pub const FORMAT: &str = "JobID,State,NodeList,User,Account,AllocTRES,Start,End,JobName";

    /// Adds the next row of the file at `path`, which describes the logs in its directory and below. `written` is the time
    /// of the row, or else of the file.
    pub fn add(&mut self, path: &str, row: &str, written: Timestamp) {
        let directory = path.trim_end_matches(|c| c != '/');
        self.tables.entry(directory.to_owned()).or_default().add(row, written);
    }

    /// Returns the job that wrote `file`.
    pub fn job(&self, file: &RunFile) -> Option<Job> {
        let ids = Self::job_ids(file);
        // In reverse order, the innermost directory that contains the file comes first.
        let mut tables =
            self.tables.iter().rev().filter(|(directory, _)| file.source.file.starts_with(*directory));
        let found = tables.find_map(|(_, table)| ids.iter().find_map(|id| table.jobs.get(id)))?;
        Job::new(found.earlier.iter().chain([&found.report]).map(|report| (found.time, report.clone())))
    }

    /// Returns the numbers in the name and the directory of a run that may be its job ID, most specific first.
    pub fn job_ids(file: &RunFile) -> Vec<String> {
        let name = suffixes(&file.run).take(2).last().unwrap_or_default();

        let mut ids = Vec::new();
        for number in LONG_NUMBER.find_all(name) {
            let id = name[number].replace('-', "_");
            if let Some((array_id, _)) = id.split_once('_') {
                ids.push(array_id.to_owned());
            }
            ids.push(id);
        }

        ids.reverse();
        ids.extend(file.job_id.clone());
        ids
    }
}

impl Table {
    /// Adds the next row, which may be aligned or delimited. A later state of a job replaces an earlier one.
    fn add(&mut self, row: &str, time: Timestamp) {
        let is_delimited = row.contains('|');
        let fields: Vec<&str> = if is_delimited {
            row.split('|').collect()
        } else {
            row.split([' ', '\t', ',']).filter(|field| !field.is_empty()).collect()
        };
        if let Some(column) = fields.iter().position(|field| ["JobID", "JobIDRaw"].contains(field)) {
            self.id_column = column;
            self.columns =
                if is_delimited { row.split('|').map(str::to_owned).collect() } else { Vec::new() };
            return;
        }

        let Some(id) = fields.get(self.id_column) else { return };
        let state = parse_state(self.field(&fields, "State"));
        let Some(state) = state.or_else(|| fields.iter().rev().find_map(|field| parse_state(field))) else {
            return;
        };

        // `4711+0` is the first component of job 4711, and `4711.0` is one of its steps. Steps are ignored unless one
        // ran out of memory, because the row of the job itself then says only `FAILED`.
        let id = id.trim_end_matches("+0");
        let job = id.split('.').next().unwrap_or(id);
        if job == id {
            let report = StateReport { id: job.to_owned(), ..self.details(&fields, state) };
            let earlier = self.jobs.remove(job).map_or_default(|known| known.attempts_before(&report));
            let report = StateReport { attempt: earlier.len() as u32, ..report };
            self.jobs.insert(job.to_owned(), Observation { time, report, earlier });
        } else if state.reason == OUT_OF_MEMORY
            && let Some(known) = self.jobs.get_mut(job).filter(|known| known.report.reason == "FAILED")
        {
            known.report.reason = state.reason;
        }
    }

    fn details(&self, fields: &[&str], state: StateReport) -> StateReport {
        let field = |name| self.field(fields, name);
        StateReport {
            name: field("JobName").to_owned(),
            owner: field("User").to_owned(),
            account: field("Account").to_owned(),
            nodes: field("NodeList").replace("None assigned", ""),
            gpus: count_gpus(field("AllocTRES")),
            start_second: parse_time(field("Start")),
            end_second: parse_time(field("End")),
            ..state
        }
    }

    fn field<'a>(&self, fields: &[&'a str], name: &str) -> &'a str {
        let value = self.columns.iter().zip(fields).find(|(column, _)| *column == name);
        value.map(|(_, value)| *value).filter(|value| value.len() <= MAX_FIELD_BYTES).unwrap_or_default()
    }
}

impl Observation {
    /// With `--duplicates`, a job has one row for each attempt, and those of old jobs with the same ID.
    fn attempts_before(mut self, next: &StateReport) -> Vec<StateReport> {
        let is_requeued =
            self.report.state == State::Retrying || matches!(&*self.report.reason, "NODE_FAIL" | "PREEMPTED");
        if self.report.start_second == next.start_second {
            return self.earlier;
        }
        if !is_requeued || self.report.start_second > next.start_second {
            return Vec::new();
        }

        self.earlier.push(self.report);
        self.earlier
    }
}

fn parse_state(field: &str) -> Option<StateReport> {
    let word = match field.strip_suffix('+') {
        Some(remainder) => CUT_STATES.into_iter().find(|word| remainder.starts_with(&word[..6]))?,
        None => field,
    };
    StateReport::default().with_slurm_state(word)
}

/// Reads Unix seconds, or a time without a zone as UTC.
fn parse_time(field: &str) -> Option<i64> {
    field.parse().ok().or_else(|| Some(full_time(field)?.div_euclid(SECOND)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_formats_of_sacct() {
        for (output, state) in [
            ("JobID JobName State\n--- --- ---\n7 fit OUT_OF_ME+ 0:125", "OUT_OF_MEMORY"),
            ("JobName|JobID|State\nmy fit|7|CANCELLED by 1000", "CANCELLED"),
            ("7|RUNNING\n7|TIMEOUT\n7.batch|CANCELLED\n7.extern|COMPLETED", "TIMEOUT"),
            ("7 FAILED\n7.0 OUT_OF_ME+\n77 COMPLETED", "OUT_OF_MEMORY"),
        ] {
            let mut accounting = Accounting::default();
            output.lines().for_each(|row| accounting.add("/a/sacct", row, 0));
            assert_eq!(accounting.job(&RunFile::new("/a/l/slurm-7.out")).unwrap().latest().reason, state);
            assert!(accounting.job(&RunFile::new("/b/slurm-7.out")).is_none());
        }
    }

    #[test]
    fn charges_a_node_that_failed_under_an_earlier_attempt() {
        let mut accounting = Accounting::default();
        accounting.add("/sacct", &Accounting::FORMAT.replace(',', "|"), 0);
        accounting.add("/sacct", "7|NODE_FAIL|g1|ada|lab|gres/gpu=2|0|18000|fit", 0);
        accounting.add("/sacct", "7|COMPLETED|g2|ada|lab|gres/gpu=2|21600|25200|fit", 0);

        let mut evidence = crate::Evidence::default();
        evidence.add_job(accounting.job(&RunFile::new("/slurm-7.out")).unwrap(), 0);
        let mut tally = crate::summary::Tally::new(crate::summary::GroupBy::Node);
        tally.add(&evidence.diagnose(0).to_run(&evidence));

        let summary = tally.finish();
        let rows: Vec<_> = summary
            .groups
            .iter()
            .map(|group| (&*group.name, group.totals.failed, group.totals.lost_gpu_hours))
            .collect();
        assert_eq!((rows, summary.totals.gpu_hours), (vec![("g1", 1, 10.0), ("g2", 0, 0.0)], 12.0));
    }

    #[test]
    fn reads_owners_gpus_and_times() {
        let mut accounting = Accounting::default();
        accounting.add("/sacct", &Accounting::FORMAT.replace(',', "|"), 0);
        accounting.add(
            "/sacct",
            "7|FAILED|g1|ada|lab|cpu=8,gres/gpu=4|1970-01-01T01:00:00|7200|COMPLETED",
            0,
        );

        let job = accounting.job(&RunFile::new("/slurm-7.out")).unwrap();
        let StateReport { state, owner, gpus, start_second, end_second, .. } = job.latest();
        assert_eq!((*state, owner.as_str(), *gpus), (State::Failed, "ada", 4));
        assert_eq!((*start_second, *end_second), (Some(3600), Some(7200)));
    }
}
