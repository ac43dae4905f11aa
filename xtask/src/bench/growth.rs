//! Shows how the cost of questions grows with the number of blocks.
//!
//! The cost of a question should follow what matches, not what is stored. A table gets one small block for each day. The
//! same questions are asked when it has some blocks, and again when it has many.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use skald_harness::random::{Random, mix};
use skald_harness::server::{Client, Setup};
use skald_harness::usage::{cpu_seconds, read_bytes};
use skald_harness::workspace;

use super::product::{self, Options};

const DAY: i64 = 86_400_000_000_000;
/// The first day of the table: 1990-01-01.
const FIRST_DAY: i64 = 7305;
/// Days that are flushed together.
const FLUSHED_DAYS: usize = 20;
const APPS: u64 = 20;
/// Each question is asked so many times with caches filled, because CPU time is counted in hundredths of a second.
const REPEATS: u32 = 50;

/// Asks the questions at each of the numbers of blocks that `--growth` names.
pub(super) fn run(options: &Options) -> Result<bool> {
    let cache = product::cache(options)?;
    let binary = workspace::release_binary(options.binary.as_deref())?;
    let directory = tempfile::tempdir_in(&cache).context("no temporary directory")?;
    let config = format!(
        "auth_enabled: false\nserver: {{log_level: warn}}\ncompactor: {{compaction_interval: 1000h}}\n{}",
        product::limits(options)
    );
    let setup = Setup::new(&binary, directory.path(), &config)?;
    let mut blocks = 0;
    for wanted in &options.growth {
        let server = setup.start()?;
        fill(&setup.client(), blocks..*wanted)?;
        server.stop()?;
        blocks = blocks.max(*wanted);
        println!("\n{blocks} blocks, {blocks} MB of lines{:>47} {:>24}", "first time", "again");
        println!(
            "{:40} {:>8} {:>6} {:>8} {:>8} {:>8} {:>6} {:>8} {:>8}",
            "", "ms", "CPU ms", "requests", "kB", "ms", "CPU ms", "requests", "kB"
        );
        for question in questions(blocks as i64) {
            let server = setup.start()?;
            let first = ask(&setup.client(), server.id(), &question, 1)?;
            let again = ask(&setup.client(), server.id(), &question, REPEATS)?;
            println!("{:40} {first} {again}", question.name);
            server.stop()?;
        }
    }
    Ok(true)
}

/// Pushes a megabyte of lines for each of some days.
fn fill(client: &Client, days: std::ops::Range<usize>) -> Result<()> {
    for day in days.clone() {
        let answer = client.post("/loki/api/v1/push", "application/json", body(day as u64).as_bytes())?;
        if answer.status != 204 {
            bail!("status {} for a push: {}", answer.status, answer.text());
        }
        if (day + 1) % FLUSHED_DAYS == 0 || day + 1 == days.end {
            client.flush()?;
        }
    }
    Ok(())
}

/// The lines of one day: twenty streams with an id in each line.
fn body(day: u64) -> String {
    let (mut random, mut body) = (Random::new(day, 7), String::from(r#"{"streams":["#));
    for app in 0..APPS {
        let comma = if app > 0 { "," } else { "" };
        let pod = mix(day << 8 | app) as u32;
        let _ = write!(
            body,
            r#"{comma}{{"stream":{{"cluster":"c1","app":"app-{app}","pod":"app-{app}-{pod:08x}"}},"values":["#
        );
        for line in 0..250 {
            let comma = if line > 0 { "," } else { "" };
            let time = (FIRST_DAY + day as i64) * DAY + line * (DAY / 250) + app as i64;
            let _ = write!(
                body,
                r#"{comma}["{time}","level=info method=GET path=/api/v1/orders status={} trace_id={:016x}{:016x} span={:016x} duration={}ms msg=\"request served by the usual backend after a look into the cache and another one at the list of users\""]"#,
                [200, 200, 404, 500][random.within(0..4) as usize],
                id(day, app, line as u64),
                id(!day, app, line as u64),
                random.next(),
                random.within(0..900),
            );
        }
        body.push_str("]}");
    }
    body.push_str("]}");
    body
}

/// Half of the id of a line.
fn id(day: u64, app: u64, line: u64) -> u64 {
    mix(day << 32 ^ app << 16 ^ line)
}

/// A request, with its range in days.
pub(super) struct Question {
    pub(super) name: &'static str,
    pub(super) path: &'static str,
    pub(super) parameters: Vec<(&'static str, String)>,
}

/// Returns the questions about a table of so many days.
fn questions(days: i64) -> Vec<Question> {
    let question = |name, path, range: std::ops::Range<i64>, own: &[(&'static str, &str)]| {
        let time = |day: i64| ((FIRST_DAY + day) * DAY).to_string();
        let mut parameters = vec![("start", time(range.start)), ("end", time(range.end))];
        parameters.extend(own.iter().map(|(name, value)| (*name, (*value).to_owned())));
        Question { name, path, parameters }
    };
    let (range, log) = ("/loki/api/v1/query_range", [("limit", "1000")]);
    // The first id of a day in the middle.
    let day = days as u64 / 2;
    let id = format!(r#"{{cluster="c1"}} |= "{:016x}{:016x}""#, id(day, 0, 0), id(!day, 0, 0));
    let logs = |query| [&[("query", query)][..], &log].concat();
    let count = "sum by (app) (count_over_time({cluster=\"c1\"}[1h]))";
    let all = 0..days;
    let last = days - 1..days;
    vec![
        question("one id, all days", range, all.clone(), &logs(&id)),
        question(
            "one id that is nowhere, all days",
            range,
            all.clone(),
            &logs(r#"{cluster="c1"} |= "0123456789abcdef0123456789abcdef""#),
        ),
        question("newest 1,000 lines of an app, all days", range, all.clone(), &logs(r#"{app="app-7"}"#)),
        question(
            "newest 1,000 lines with a word, all days",
            range,
            all.clone(),
            &logs(r#"{cluster="c1"} |= "backend""#),
        ),
        question("count by app, last day", range, last.clone(), &[("query", count), ("step", "3600")]),
        question("label names, all days", "/loki/api/v1/labels", all.clone(), &[]),
        question("values of app, all days", "/loki/api/v1/label/app/values", all, &[]),
        question(
            "series of an app, last day",
            "/loki/api/v1/series",
            last,
            &[("match[]", r#"{app="app-7"}"#)],
        ),
    ]
}

/// The cost of a question.
pub(super) struct Cost {
    wall: Duration,
    /// Seconds.
    pub(super) cpu: f64,
    requests: f64,
    bytes: f64,
}

impl std::fmt::Display for Cost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (wall, cpu) = (self.wall.as_secs_f64() * 1e3, self.cpu * 1e3);
        write!(f, "{wall:>8.1} {cpu:>6.1} {:>8.0} {:>8.0}", self.requests, self.bytes / 1e3)
    }
}

/// Asks a question some times and returns the mean cost.
pub(super) fn ask(client: &Client, pid: u32, question: &Question, times: u32) -> Result<Cost> {
    let parameters: Vec<_> =
        question.parameters.iter().map(|(name, value)| (*name, value.as_str())).collect();
    let now = || {
        let process = cpu_seconds(pid).zip(read_bytes(pid));
        let (cpu, bytes) = process.context("the system does not tell what the server has used")?;
        Ok::<_, anyhow::Error>((cpu, client.metric("loki_objstore_bucket_operations_total")?, bytes as f64))
    };
    let (before, began) = (now()?, Instant::now());
    for _ in 0..times {
        client.get(question.path, &parameters)?.json().with_context(|| question.name)?;
    }
    let (wall, after, times) = (began.elapsed(), now()?, f64::from(times));
    Ok(Cost {
        wall: wall.div_f64(times),
        cpu: (after.0 - before.0) / times,
        requests: (after.1 - before.1) / times,
        bytes: (after.2 - before.2) / times,
    })
}
