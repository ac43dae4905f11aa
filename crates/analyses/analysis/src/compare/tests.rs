use std::collections::BTreeMap;

use proptest::prelude::*;
use skald_model::LabelsRef;
use skald_patterns::Shaper;

use super::*;
use crate::patterns::LEVEL;

const MINUTE: i64 = 60 * SECOND;
const ALL: &str = r#"{env="prod"}"#;

/// A stream's labels, as `name=value` words, and its lines. A line that starts with `ERROR` has that level.
type Stream = (String, Vec<String>);

fn stream(labels: &str, lines: &[(usize, &str)]) -> Stream {
    let repeat = |(count, line): &(usize, &str)| vec![(*line).to_owned(); *count];
    (labels.to_owned(), lines.iter().flat_map(repeat).collect())
}

fn generated(labels: &str, count: usize, line: impl FnMut(usize) -> String) -> Stream {
    (labels.to_owned(), (0..count).map(line).collect())
}

/// Spreads the lines of each stream evenly over `minutes`.
fn side(query: &str, minutes: std::ops::Range<i64>, streams: &[Stream]) -> Side {
    let range = TimeRange::new(minutes.start * MINUTE, minutes.end * MINUTE);
    let mut groups = BTreeMap::<_, Summary>::new();
    let mut shaper = Shaper::default();
    for (labels, lines) in streams {
        let labels = Labels::from_pairs(labels.split(' ').filter_map(|pair| pair.split_once('=')));
        for (index, line) in lines.iter().enumerate() {
            let timestamp = range.start + (range.end - range.start) / lines.len() as i64 * index as i64;
            let level = if line.starts_with("ERROR") { "error" } else { "info" };
            let summary = groups.entry(Labels::from_pairs([(LEVEL, level)])).or_default();
            summary.extent.add(timestamp);
            summary.shapes.add(&mut shaper, timestamp, line.as_bytes(), 0);
            summary.sample.add(timestamp, line.as_bytes(), &labels, LabelsRef::EMPTY);
        }
    }
    Side::new(query, vec![range], groups.into_iter().collect()).unwrap()
}

fn run(selection: Side, baseline: Side) -> Report {
    compare(&[selection, baseline], 10, &Cancellation::default(), &mut |_| Ok(())).unwrap()
}

/// Compares ten minutes with the ten before.
fn over_time(selection: &[Stream], baseline: &[Stream]) -> Report {
    run(side(ALL, 10..20, selection), side(ALL, 0..10, baseline))
}

fn patterns(report: &Report) -> Vec<(Change, &str)> {
    report.patterns.iter().map(|row| (row.difference.change, &*row.examples[0].line)).collect()
}

fn fields(report: &Report) -> Vec<String> {
    report.fields.iter().map(|row| format!("{}{}{}", row.name, row.operator, row.value)).collect()
}

/// Returns a generator of numbers below its argument (SplitMix64).
fn random(mut state: u64) -> impl FnMut(u64) -> u64 {
    move |bound| {
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % bound
    }
}

fn usual(factor: usize) -> Stream {
    stream(
        "app=a",
        &[(500 * factor, "page served"), (200 * factor, "cache hit for the key"), (50 * factor, "sync")],
    )
}

#[test]
fn ranks_errors_first_and_keeps_ordinary_patterns_out_of_a_spike() {
    let before = stream(
        "app=a",
        &[(5, "ERROR no route"), (40, "queue polled again"), (60, "lease was renewed in time")],
    );
    let after = stream("app=a", &[(9000, "ERROR no route"), (9000, "queue polled again"), (1, "reloading")]);
    let report = over_time(&[usual(1), after], &[usual(1), before]);
    let expected = [
        (Change::More, "ERROR no route"),
        (Change::More, "queue polled again"),
        (Change::Gone, "lease was renewed in time"),
        (Change::New, "reloading"),
    ];
    assert_eq!(patterns(&report), expected);
}

#[test]
fn uniform_growth_shows_only_in_the_totals() {
    let heartbeat = || stream("app=a", &[(100, "still alive and well, thank you")]);
    let report = over_time(&[usual(10), heartbeat()], &[usual(1), heartbeat()]);
    assert_eq!((patterns(&report), fields(&report)), (vec![], vec![]));
    assert_eq!((report.selection.lines, report.baseline.lines), (7600, 850));
}

#[test]
fn reports_errors_that_all_multiply() {
    let errors = |count| [stream("app=a", &[(count, "ERROR no route")])];
    assert_eq!(patterns(&over_time(&errors(100), &errors(10))), [(Change::More, "ERROR no route")]);
}

#[test]
fn wildcard_does_not_hide_a_new_variant_of_an_error() {
    let line = |name: &str| format!("ERROR no route to the {name} service");
    let known = || generated("app=a", 25, |index| line(["cart", "mail", "shop", "auth", "feed"][index % 5]));
    let report = over_time(&[known(), generated("app=a", 1, |_| line("vault"))], &[known()]);
    assert_eq!(patterns(&report), [(Change::New, "ERROR no route to the vault service")]);
}

/// Returns 300 lines of `prefix` and random words.
fn free_text(prefix: &str, seed: u64) -> Stream {
    let mut random = random(seed);
    generated("app=a", 300, |_| {
        let mut word = |_| (0..4).map(|_| char::from(b'p' + random(8) as u8)).collect::<String>();
        format!("{prefix} {}", (0..12).map(&mut word).collect::<Vec<_>>().join(" "))
    })
}

#[test]
fn free_text_is_not_listed_and_hides_no_message() {
    let texts = |seed| vec![free_text("train: prompt:", seed), free_text("train: reply:", seed + 1)];
    let messages =
        [(50, "train: reply: none"), (1, "train: bus reset"), (1, "train: reply: decoding failed")];
    let report = over_time(&[texts(1), vec![stream("app=a", &messages)]].concat(), &texts(3));
    let mut found: Vec<_> = patterns(&report).into_iter().map(|(_, line)| line).collect();
    found.sort_unstable();
    assert_eq!(found, ["train: bus reset", "train: reply: decoding failed", "train: reply: none"]);
    assert!(report.warnings.iter().any(|warning| warning.starts_with("1200 patterns are not listed")));
}

#[test]
fn varied_lines_are_listed_unless_they_are_free_text_on_both_sides() {
    let differences = |selection: &[Stream], baseline: &[Stream]| {
        let report = over_time(selection, baseline);
        report.patterns.iter().filter(|row| row.difference.change == Change::New).count()
    };
    let known = || free_text("train:", 1);
    assert_eq!(differences(&[known(), stream("app=a", &[(1, "train: bus reset")])], &[known()]), 1);
    assert_eq!(differences(&[known(), free_text("train:", 2)], &[known(), free_text("train:", 3)]), 10);
    assert_eq!(differences(&[usual(1), known()], &[usual(1)]), 10);
    assert_eq!(differences(&[free_text("INFO", 1)], &[free_text("INFO", 2)]), 10);
}

#[test]
fn longer_or_shorter_run_does_not_differ() {
    let job = |name: &str, minutes: i64| {
        let lines =
            [(1, "loading the model"), (1, "ready"), (minutes as usize * 5, "trained one more batch")];
        let ranks: Vec<_> = (0..32).map(|rank| stream(&format!("run={name} rank={rank}"), &lines)).collect();
        side(&format!(r#"{{run="{name}"}}"#), 0..minutes, &ranks)
    };
    for report in [run(job("a", 50), job("b", 10)), run(job("b", 10), job("a", 50))] {
        assert_eq!((patterns(&report), fields(&report)), (vec![], vec![]));
    }
}

/// Compares two runs of four ranks that log `first` lines, train, and log `last` lines.
fn compare_runs(first: [&str; 2], last: [&str; 2]) -> Report {
    let job = |index: usize| {
        let steps = (0..200).map(|step| format!("trained batch={step} temperature={index}"));
        let lines = first[index].lines().map(str::to_owned).chain(steps);
        let lines: Vec<_> = lines.chain(last[index].lines().map(str::to_owned)).collect();
        let ranks = [0, 1, 2, 3].map(|rank| (format!("run={index} rank={rank}"), lines.clone()));
        side(&format!(r#"{{run="{index}"}}"#), 0..10, &ranks)
    };
    run(job(SELECTION), job(BASELINE))
}

#[test]
fn lists_changed_settings_after_new_patterns() {
    let cases = [
        ("config: lr=0.003 precision=fp16 pid=7", "config: lr=3e-05 precision=bf16 pid=8", "lr precision"),
        ("NCCL version 2.21.5+cuda12.1", "NCCL version 2.18.1+cuda12.1", "version"),
        ("using torch 2.4.0.", "using torch 2.3.1.", "torch"),
        (r#"{"seq_len":8192,"layers":12}"#, r#"{"seq_len":4096,"layers":12}"#, "seq_len"),
        ("  batch_size: 64", "  batch_size: 32", "batch_size"),
    ];
    for (new, old, names) in cases {
        let report = compare_runs([new, old], ["giving up", ""]);
        assert_eq!(patterns(&report), [(Change::New, "giving up"), (Change::Changed, new)]);
        let settings = &report.patterns[1].settings;
        assert_eq!(settings.iter().map(|setting| &*setting.name).collect::<Vec<_>>().join(" "), names);
        assert!(settings.iter().all(|s| new.contains(&s.value) && old.contains(&s.baseline_value)));
    }
}

#[test]
fn changed_setting_precedes_stack_frames() {
    let trace =
        "  File \"a.py\", line 3, in pack\n    rows = fuse(heads)\nERROR out of memory\nERROR giving up";
    let report = compare_runs(["fit.py --resume --batch_size 16", "start with batch_size=8"], [trace, ""]);
    assert_eq!(report.patterns[0].level, "error");
    assert_eq!(report.patterns[1].settings[0].baseline_value, "8");
    assert!(report.patterns.last().unwrap().pattern.starts_with("  "));
}

#[test]
fn lists_an_error_that_began_late_in_the_baseline() {
    let selection =
        [generated("app=a", 1000, |n| if n % 25 == 0 { "ERROR no route" } else { "served" }.to_owned())];
    let late = [stream("app=a", &[(975, "served"), (25, "ERROR no route")])];
    assert_eq!(patterns(&over_time(&selection, &late)), [(Change::Began, "ERROR no route")]);
    assert_eq!(patterns(&over_time(&late, &late)), []);
}

#[test]
fn ids_times_and_measurements_are_not_settings() {
    let lines = |n: usize| {
        format!(
            "2026-01-0{n} 12:0{n}:00 train.py:{n} started: 12:0{n} pid={n} local_rank={n} jobId={n} host=gpu{n}\n\
             peer=10.0.0.{n} master=10.0.0.1:{n} commit=a{n}f3c9e out=/tmp/{n} on 0{n}.01.2026\n\
             loaded in {n} s, wait={n}ms warmup: {n} s, load_time={n} fill={n}% checksum=0.123{n}\n\
             epoch 0 bleu={n}\nshard={n}\nshard=9"
        )
    };
    let report = compare_runs([&lines(1), &lines(2)], ["final bleu=31.2", "final bleu=30.9"]);
    assert_eq!(patterns(&report), []);
}

#[test]
fn compares_one_rank_with_seven() {
    let rank = |rank: usize| {
        let (retries, saves, node) = if rank == 3 { (70, 0, "bad") } else { (10, 1, "good") };
        let lines = [
            (300, "step done"),
            (100, "loaded a batch of data"),
            (retries, "retrying"),
            (saves, "the model is now on disk"),
        ];
        stream(&format!("rank={rank} pod=p{rank} node={node}"), &lines)
    };
    let others = [0, 1, 2, 4, 5, 6, 7].map(rank);
    let report = run(side(r#"{rank="3"}"#, 0..10, &[rank(3)]), side(r#"{rank=~"[^3]"}"#, 0..10, &others));
    assert_eq!(patterns(&report), [(Change::More, "retrying"), (Change::Gone, "the model is now on disk")]);
    assert_eq!(fields(&report), ["node=bad"]);
}

#[test]
fn reports_an_empty_side_instead_of_differences() {
    let no_baseline = over_time(&[usual(1)], &[]);
    let no_selection = over_time(&[], &[usual(1)]);
    assert_eq!((no_baseline.status, no_selection.status), (Status::EmptyBaseline, Status::EmptySelection));
    for report in [no_baseline, no_selection] {
        assert!(
            report.patterns.is_empty() && report.fields.is_empty() && report.warnings[0].contains("empty")
        );
    }
}

#[test]
fn names_the_origin_of_a_pattern_that_is_too_rare_to_shift_any_label() {
    let pods = |errors| {
        let pod = |labels, errors| stream(labels, &[(1000, "page served"), (errors, "ERROR no route")]);
        [pod("env=prod app=a version=1", 0), pod("env=prod app=b service_name=b version=2", errors)]
    };
    let report = over_time(&pods(20), &pods(0));
    let origin: Vec<_> =
        report.patterns[0].labels.iter().map(|label| (&*label.name, &*label.value)).collect();
    assert_eq!(origin, [("app", "b"), ("version", "2")]);
}

#[test]
fn silent_service_is_gone_and_does_not_make_others_rise() {
    let service = |labels| stream(labels, &[(500, "page served")]);
    assert_eq!(fields(&over_time(&[service("app=a")], &[service("app=a"), service("app=b")])), ["app=b"]);
}

/// Returns requests with an ID, a counter and a time. One in `slow_every` is slow and comes from one region.
fn requests(seed: u64, count: usize, slow_every: u64) -> [Stream; 1] {
    let mut random = random(seed);
    [generated("app=a", count, |index| {
        let is_slow = random(slow_every) == 0;
        let (took, region) = if is_slow { (850 + random(900), 0) } else { (random(790), random(4)) };
        let sequence = seed as usize * count + index;
        let user = random(300);
        let trace = seed * 100_000 + index as u64 / 40;
        format!(
            r#"{{"at":{sequence},"trace":"t{trace}","user":"u{user}","took":{took},"geo":{{"region":"r{region}"}}}}"#
        )
    })]
}

#[test]
fn finds_values_and_thresholds_but_not_ids_or_counters() {
    let report = over_time(&requests(2, 1000, 2), &requests(1, 1000, u64::MAX));
    assert_eq!(fields(&report), ["took>800", "geo_region=r0"]);
    assert!(report.warnings.is_empty() && !report.fields[0].estimated);
}

#[test]
fn sampling_is_stated_and_hides_no_line() {
    let [mut selection] = requests(2, 20_000, 2);
    selection.1.push("something unheard of".to_owned());
    let report = over_time(&[selection], &requests(1, 1000, u64::MAX));
    assert!(patterns(&report).contains(&(Change::New, "something unheard of")));
    assert!(report.warnings[0].contains("sample") && report.selection.sampled_lines < 20_000);
    assert!(report.fields[0].estimated && report.fields[0].difference.lines.abs_diff(10_000) < 400);
}

#[test]
fn like_ranges_do_not_differ() {
    let lines = ["page served", "cache hit for the key", "sync", "ERROR no route", "queue polled again"];
    let noise = |seed, count| {
        let mut random = random(seed);
        let mut line = |_| lines[(random(5) * random(5) / 4) as usize].to_owned();
        let [requests] = requests(seed, count, 10);
        [generated("app=b", count, &mut line), requests]
    };
    for seed in 0..20 {
        let report =
            run(side(ALL, 30..40, &noise(2 * seed + 1, 300)), side(ALL, 0..30, &noise(2 * seed, 900)));
        assert_eq!((patterns(&report), fields(&report)), (vec![], vec![]), "seed {seed}");
    }
}

/// Returns 500 lines of `format`, in which `@` is a random number. `CODE` is `usual`, but `other` in `count` lines.
fn coded(seed: u64, format: &str, usual: &str, other: &str, count: usize) -> [Stream; 1] {
    let mut random = random(seed);
    [generated("app=a", 500, |index| {
        let code = if index < count { other } else { usual };
        format.replace('@', &random(900).to_string()).replace("CODE", code)
    })]
}

#[test]
fn finds_codes_in_plain_text() {
    let access = r#"10.0.0.@ - - [26/Dec/2026:13:01:02 +0000] "GET /a/@ HTTP/1.1" CODE @ "-" "curl/8.1""#;
    let cases = [
        (access, "200", "503", 200, r#"number after `"GET <_> <_>`=503"#),
        (
            "[GIN] 2026/12/26 - 13:01:02 | CODE |  @ms",
            "200",
            "500",
            500,
            "number after `[GIN] <_> - <_> |`=500",
        ),
        ("GET /cart CODE @ ms", "200 612", "502 97", 150, "number after `GET <_>`=502"),
        ("worker @ exited with code CODE", "0", "137", 1, "number after `with code`=137"),
        ("task ended (exit status CODE).", "0", "1", 1, "number after `(exit status`=1"),
        ("[CODE] GET /a/@", "200", "429", 9, "leading number=429"),
    ];
    for (format, usual, other, count, expected) in cases {
        let selection = coded(1, format, usual, other, count);
        let baseline = coded(2, format, usual, other, 0);
        let report = over_time(&selection, &baseline);
        assert_eq!(fields(&report), [expected]);
        let Difference { query, lines, .. } = &report.fields[0].difference;
        let log = Side::new(query, vec![], vec![]).unwrap().log;
        let predicate = skald_logql::LogQuery::compile(&log).predicate;
        let returned = selection[0].1.iter().filter(|line| predicate.matches(line.as_bytes()));
        assert_eq!([*lines as usize, returned.count()], [count; 2], "{query}");
        let like = over_time(&coded(3, format, usual, other, count + 2), &selection);
        assert_eq!(fields(&like), [""; 0], "{format}");
    }
}

#[test]
fn dates_counters_names_and_measurements_are_not_codes() {
    let cases = [
        ("Dec CODE 00:00:01 host cron: done", "31", "1", 250),
        ("on CODE Dec it was done", "31", "1", 250),
        ("starting epoch CODE", "3", "4", 250),
        ("process CODE is ready", "17", "52", 500),
        ("request took CODE ms", "0", "7", 3),
        ("listening on port CODE", "8080", "9090", 3),
        ("queue has CODE items", "0", "@", 100),
    ];
    for (format, usual, other, count) in cases {
        let [mut selection] = coded(1, format, usual, other, count);
        selection.1.iter_mut().enumerate().for_each(|(i, line)| *line = line.replace('@', &i.to_string()));
        assert_eq!(fields(&over_time(&[selection], &coded(2, format, usual, other, 0))), [""; 0], "{format}");
    }
}

proptest! {
    #[test]
    fn set_does_not_differ_from_itself(lines in prop::collection::vec("[a-c]{1,2}( [a-b]=[0-9]{1,2}){0,2}", 1..60)) {
        let side = || side(ALL, 0..10, &[("app=a".to_owned(), lines.clone())]);
        let report = run(side(), side());
        prop_assert!(report.status == Status::Compared && report.patterns.is_empty() && report.fields.is_empty());
    }
}
