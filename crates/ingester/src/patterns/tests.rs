//! Tests of pattern mining: example lines, property tests, memory limits and persistence.
//!
//! The miner groups similar lines into templates with the Drain algorithm. A pattern is the text of a
//! template, with `<_>` for the parts that vary.
//!
//! A push is written as a list of `(app label, entries)`, and an entry as `(timestamp, line, value)`, where
//! `value` is that of the structured metadata key `k`, or empty for no metadata.

use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use skald_logql::{Expr, LogQuery};
use skald_model::{Limits, PushStamp, Selector, StreamId, TimeRange};
use skald_rpc::Ingester as _;
use skald_rpc::patterns::PatternsTask;

use super::drain::{DrainTree, Template};
use super::miner::Miner;
use super::tokenizer::Tokenizer;
use super::*;
use crate::test_util::{batch, tenant};
use crate::tests::{Node, START, config};

/// Mines `lines` into a tree with room for 300 templates, and returns the distinct patterns.
fn mine_patterns(lines: &[&str]) -> Vec<String> {
    let (mut tree, mut tokenizer) = (DrainTree::default(), Tokenizer::default());
    let mut ids: Vec<_> = lines
        .iter()
        .map(|l| tree.insert(l.as_bytes(), tokenizer.tokenize(l.as_bytes()), 300).unwrap())
        .collect();
    ids.sort();
    ids.dedup();
    ids.into_iter().filter_map(|id| tree.get(id).map(Template::render)).collect()
}

/// Returns `true` if `line` matches the LogQL filter `|> "pattern"`.
fn matches_pattern(pattern: &str, line: &[u8]) -> bool {
    let mut query = r#"{a="b"} |> "#.to_owned();
    skald_model::labels::write_go_quoted(&mut query, pattern).unwrap();
    match skald_logql::parse(&query) {
        Ok(Expr::Log(log)) => {
            let compiled = LogQuery::compile(&log);
            assert!(compiled.deferred_error.is_none(), "{query}: {:?}", compiled.deferred_error);
            compiled.predicate.matches(line)
        }
        other => panic!("{query}: {other:?}"),
    }
}

#[track_caller]
fn check(lines: &[&str], expected: &[&str]) {
    let patterns = mine_patterns(lines);
    assert_eq!(patterns, expected);
    for line in lines {
        assert!(patterns.iter().any(|p| matches_pattern(p, line.as_bytes())), "{line}");
    }
}

#[test]
fn extracts_patterns_from_common_formats() {
    check(
        &[
            "INFO Executor: Running task 29.0 in stage 6.0 (TID 4467)",
            "INFO Executor: Running task 78.0 in stage 7.0 (TID 5641)",
            "WARN TaskSetManager: Lost task 94.0 in stage 1.0 (TID 613): ExecutorLostFailure",
        ],
        &[
            "INFO Executor: Running task <_> in stage <_> (TID <_>)",
            "WARN TaskSetManager: Lost task <_> in stage <_> (TID <_>): ExecutorLostFailure",
        ],
    );
    check(
        &[
            r#"10.0.0.7 - - [15/Jan/2026:06:00:00 +0000] "GET /api/v1/users/42 HTTP/1.1" 200 512"#,
            r#"10.0.0.9 - - [15/Jan/2026:06:00:01 +0000] "GET /api/v1/users/7 HTTP/1.1" 404 19"#,
        ],
        &[r#"<_> - - [<_>/Jan/<_> <_>] "GET /api/v1/users/<_> HTTP/<_>" <_> <_>"#],
    );
    check(
        &[
            r#"ts=2026-01-15T06:00:00.1Z level=info caller=main.go:52 msg="starting job" job=alpha took=3ms"#,
            r#"ts=2026-01-15T06:00:03.7Z level=info caller=main.go:52 msg="starting job" job=beta took=12ms"#,
        ],
        &[r#"ts=<_> level=info caller=main.go:<_> msg="starting job" job=<_> took=<_>"#],
    );
    check(
        &[
            r#"{"ts":"x","level":"info","msg":"user alice \"a\" logged in","nested":{"a":[1,2]}}"#,
            r#"{"ts":"y","msg":"user bob \"b\" logged in","more":true,"level":"info"}"#,
        ],
        &[r#"<_>"msg":"user <_> \"<_>\" logged in"<_>"#],
    );
    check(&["java.lang.X: failed\n\tat a.b(C.java:1)\n\tat d"], &["java.lang.X: failed<_>"]);
    // These lines differ only by a leading variable token.
    check(&[" \n", "0 \n"], &[" <_>", "<_> <_>"]);
    check(&["see <b> and <_>5 or <5>"], &["see <_> and <_> or <<_>>"]);
}

#[test]
fn truncates_long_lines_with_placeholder() {
    let long = format!("begin {}", "word ".repeat(500));
    let patterns = mine_patterns(&[&long]);
    assert!(patterns[0].ends_with("<_>") && patterns[0].len() < 600, "{patterns:?}");
    assert!(matches_pattern(&patterns[0], long.as_bytes()));
    assert_eq!(mine_patterns(&[&"x".repeat(100_000)]), ["<_>"]);
}

#[test]
fn evicts_least_recently_used_template() {
    let (mut tree, mut tokenizer) = (DrainTree::default(), Tokenizer::default());
    // Spells a number in letters, because the tokenizer would turn a word with digits into `<_>`.
    let word = |i: usize| (0..4).map(|d| (b'a' + (i >> (4 * d) & 15) as u8) as char).collect::<String>();
    let mut insert = |tree: &mut DrainTree, line: &str| {
        let line = line.as_bytes();
        // The tree holds at most 10 templates.
        tree.insert(line, tokenizer.tokenize(line), 10).unwrap()
    };
    let first = insert(&mut tree, "kept on being seen");
    let second = insert(&mut tree, "never again");
    for i in 0..1000 {
        insert(&mut tree, &format!("{} {}", word(i), word(i + 7)));
        assert_eq!(insert(&mut tree, "kept on being seen"), first);
    }
    assert!(tree.len() <= 10 && tree.get(first).is_some() && tree.get(second).is_none());
    assert!(tree.memory_bytes() < 20_000, "{}", tree.memory_bytes());
}

fn any_line() -> impl Strategy<Value = String> {
    let text = "[a-c <>_\\\\\"0-9{}\\[\\]():=,/é\n.-]{1,60}";
    let words = proptest::collection::vec("(get|put|<_>|<x>|user|[a-d]{1,3}|[0-9]{1,4}|:|/)", 1..9);
    prop_oneof![
        text,
        words.prop_map(|w| w.join(" ")),
        ("[a-z0-9 <>_\\\\\\\\é-]{0,20}", "[a-c0-9\"]{0,5}")
            .prop_map(|(text, rest)| format!("{{\"a\":1,\"msg\": \"{text}\"{rest}}}")),
    ]
}

proptest! {
    #[test]
    fn every_line_matches_its_pattern(lines in proptest::collection::vec(any_line(), 1..40)) {
        let (mut tree, mut tokenizer) = (DrainTree::default(), Tokenizer::default());
        // A limit of 12 templates is low enough to cause evictions.
        let ids: Vec<_> = lines.iter().map(|l| tree.insert(l.as_bytes(), tokenizer.tokenize(l.as_bytes()), 12).unwrap()).collect();
        for (line, id) in lines.iter().zip(ids) {
            // Skip evicted templates.
            if let Some(pattern) = tree.get(id).map(Template::render) {
                prop_assert!(matches_pattern(&pattern, line.as_bytes()), "{pattern:?} {line:?}");
            }
        }
    }

    #[test]
    fn tokens_partition_line(line in any_line()) {
        let mut tokenizer = Tokenizer::default();
        let mut offset = 0;
        for token in tokenizer.tokenize(line.as_bytes()) {
            prop_assert!(token.start == offset && token.end > offset);
            prop_assert!(line.is_char_boundary(offset as usize));
            offset = token.end;
        }
        prop_assert_eq!(offset as usize, line.len());
    }
}

fn selector(text: &str) -> Selector {
    skald_model::label_text::parse_selector(text).unwrap()
}

/// Mines every stream of `batch` as if it arrived at `now`, with each line counting once.
fn mine(miner: &mut Miner, batch: &Batch, now: i64) -> MiningStats {
    let mut total = MiningStats::default();
    for stream in &batch.streams {
        let mined = miner.mine(&tenant("t"), batch, stream, now / SECOND, now, 1);
        total.lines += mined.lines;
        total.sampled_out += mined.sampled_out;
        total.dropped += mined.dropped;
    }
    total
}

const ALL: TimeRange = TimeRange::ALL;

#[test]
fn counts_by_stream_level_and_step() {
    let mut miner = Miner::new(Config::default());
    let lines: &[_] = &[(START, "took 5 s", ""), (START + 15 * SECOND, "took 6 s", "")];
    let b = batch(&tenant("t"), &[("a", lines), ("b", lines), ("b", &[(START, "other", "")])]);
    assert_eq!(mine(&mut miner, &b, START), MiningStats { lines: 5, ..MiningStats::default() });
    let query = |selector_text: &str, step: i64, exclude: &[StreamId]| {
        miner.patterns(&tenant("t"), &selector(selector_text), ALL, step, exclude)
    };
    let both = query(r#"{app=~"a|b"}"#, 10 * SECOND, &[]);
    assert_eq!((both[0].pattern.as_str(), both[0].level.as_str()), ("took <_> s", "unknown"));
    let second = START / SECOND;
    // A sample is the Unix second at which a step starts, and the number of lines in that step.
    assert_eq!(both[0].samples, [(second, 2), (second + 10, 2)]);
    assert_eq!((both[1].pattern.as_str(), &both[1].samples[..]), ("other", &[(second, 1)][..]));
    let one = query(r#"{app="a"}"#, 60 * SECOND, &[]);
    assert_eq!((one.len(), one[0].samples[0]), (1, (second - second % 60, 2)));
    assert_eq!(query(r#"{app=~"a|b"}"#, SECOND, &[b.streams[1].id]).len(), 1);
    assert!(miner.patterns(&tenant("other"), &selector("{}"), ALL, SECOND, &[]).is_empty());
    let mut streams = miner.streams(&tenant("t"), &selector("{}"), ALL);
    // Each stream is returned with its number of lines.
    streams.sort_by_key(|s| s.1);
    assert_eq!(streams, [(b.streams[0].id, 2), (b.streams[1].id, 3)]);
    let range = TimeRange::new(START + 10 * SECOND, START + 20 * SECOND);
    assert_eq!(miner.streams(&tenant("t"), &selector(r#"{app="a"}"#), range)[0].1, 1);
}

#[test]
fn ignores_and_expires_counts_past_retention() {
    let mut miner = Miner::new(Config::default());
    // The miner retains counts for three hours by default.
    let old = START - 4 * 3600 * SECOND;
    let b = batch(&tenant("t"), &[("a", &[(START, "new", ""), (old, "old", "")])]);
    assert_eq!(mine(&mut miner, &b, START).lines, 1);
    miner.compact(START + 3600 * SECOND);
    assert_eq!(miner.streams(&tenant("t"), &selector("{}"), ALL)[0].1, 1);
    miner.compact(START + 4 * 3600 * SECOND);
    assert!(miner.tenants.is_empty());
    assert_eq!(miner.memory_bytes(), 0);
}

#[test]
fn sampling_preserves_approximate_total() {
    let mut miner = Miner::new(Config { max_lines_per_second: 500, ..Config::default() });
    let lines: Vec<_> = (0..5000).map(|i| (START, ["one 1", "two 2"][i % 2], "")).collect();
    let b = batch(&tenant("t"), &[("a", &lines)]);
    let mut mined = 0;
    for _ in 0..20 {
        mined += mine(&mut miner, &b, START).lines;
    }
    assert!(mined < 5000, "mined {mined} lines");
    let total = miner.streams(&tenant("t"), &selector("{}"), ALL)[0].1;
    // The 20 batches of 5,000 lines add up to 100,000.
    assert!(total.abs_diff(100_000) < 10_000, "counted {total} lines");
}

#[test]
fn memory_stays_near_budget() {
    let mut miner = Miner::new(Config { max_bytes: 100_000, ..Config::default() });
    let word = |i: usize| (0..4).map(|d| (b'a' + (i >> (4 * d) & 15) as u8) as char).collect::<String>();
    let mut dropped = 0;
    for i in 0..2000 {
        let (app, line) = (word(i), format!("{} {}", word(i * 31), word(i * 7)));
        let now = START + i as i64 * SECOND;
        dropped += mine(&mut miner, &batch(&tenant("t"), &[(&app, &[(now, &line, "")])]), now).dropped;
        assert!(miner.memory_bytes() < 120_000, "{} bytes", miner.memory_bytes());
        if i % 500 == 499 {
            miner.compact(now);
            assert!(miner.memory_bytes() < 100_000, "{} bytes after compaction", miner.memory_bytes());
        }
    }
    let streams = miner.streams(&tenant("t"), &selector("{}"), ALL).len();
    assert!(dropped > 0 && streams > 0, "{dropped} lines dropped, {streams} streams remain");
}

fn populated_miner() -> Miner {
    let mut miner = Miner::new(Config::default());
    for i in 0..50 {
        let now = START + i * 30 * SECOND;
        let line = format!("took {i} seconds at <{i}>");
        let b = batch(&tenant("t"), &[("a", &[(now, &line, "")]), ("ü", &[(now, "other", "k")])]);
        mine(&mut miner, &b, now);
        miner.compact(now);
    }
    // An arbitrary position in the write-ahead log (WAL), which the file must preserve.
    miner.lsn = 77;
    miner
}

#[test]
fn file_round_trips_and_rejects_corruption() {
    let miner = populated_miner();
    let bytes = file::encode(&miner);
    let decoded = file::decode(&bytes, &miner.config).unwrap();
    assert_eq!(decoded.lsn, 77);
    let query = |m: &Miner| {
        let mut patterns = m.patterns(&tenant("t"), &selector("{}"), ALL, 10 * SECOND, &[]);
        patterns.sort_by(|a, b| a.pattern.cmp(&b.pattern));
        patterns
    };
    assert_eq!(query(&decoded), query(&miner));
    assert_eq!(query(&decoded).len(), 2);
    for len in 0..bytes.len() {
        assert!(file::decode(&bytes[..len], &miner.config).is_none());
    }
    for offset in 0..bytes.len() {
        let mut corrupted = bytes.clone();
        corrupted[offset] ^= 0x55;
        assert!(file::decode(&corrupted, &miner.config).is_none(), "byte {offset}");
    }
}

proptest! {
    /// A valid checksum does not imply a valid body: another version may have written the file.
    #[test]
    fn decodes_mutated_body_without_panic(mutations in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..6)) {
        let mut bytes = file::encode(&populated_miner());
        // The body lies between the 13-byte header and the CRC-32.
        let body = 13..bytes.len() - 4;
        for (offset, byte) in mutations {
            let offset = body.start + offset.index(body.len());
            bytes[offset] = byte;
        }
        let crc = crc32fast::hash(&bytes[body.clone()]);
        bytes[body.end..].copy_from_slice(&crc.to_le_bytes());
        if let Some(mut miner) = file::decode(&bytes, &Config::default()) {
            miner.compact(START);
            miner.patterns(&tenant("t"), &selector("{}"), ALL, SECOND, &[]);
        }
    }
}

/// Returns the number of lines that the patterns of stream `app` have counted.
async fn count(node: &Node, app: &str) -> u64 {
    let task = PatternsTask {
        tenant: tenant("t"),
        selector: selector(&format!(r#"{{app="{app}"}}"#)),
        range: ALL,
        step: 60 * SECOND,
        exclude: vec![],
    };
    let patterns = node.ingester.patterns(task).await.unwrap();
    assert!(patterns.iter().all(|p| p.pattern == "took <_> s"), "{patterns:?}");
    patterns.iter().flat_map(|p| &p.samples).map(|s| s.1).sum()
}

async fn await_count(node: &Node, app: &str, expected: u64) {
    while count(node, app).await != expected {
        tokio::task::yield_now().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn survives_restart_without_double_counting() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::standalone(config(dir.path()), Limits::default()).await;
    node.push("t", &[("a", &[(START, "took 1 s", ""), (START, "took 2 s", "")])]).await.unwrap();
    await_count(&node, "a", 2).await;
    node.ingester.stop().await;

    let saved = std::fs::read(file::path(dir.path())).unwrap();
    let node = Node::standalone(config(dir.path()), Limits::default()).await;
    await_count(&node, "a", 2).await;
    node.push("t", &[("a", &[(START, "took 3 s", "")])]).await.unwrap();
    await_count(&node, "a", 3).await;
    node.ingester.stop().await;

    // Simulate a crash: the patterns file lags behind the WAL.
    std::fs::write(file::path(dir.path()), saved).unwrap();
    let node = Node::standalone(config(dir.path()), Limits::default()).await;
    await_count(&node, "a", 3).await;
    node.ingester.stop().await;

    std::fs::write(file::path(dir.path()), b"torn").unwrap();
    let node = Node::standalone(config(dir.path()), Limits::default()).await;
    await_count(&node, "a", 3).await;
    node.ingester.stop().await;

    let disabled = Config { enabled: false, retain_for: Duration::ZERO, ..Config::default() };
    let node =
        Node::standalone(crate::Config { patterns: disabled, ..config(dir.path()) }, Limits::default()).await;
    assert_eq!(count(&node, "a").await, 0);
    node.ingester.stop().await;
}

#[tokio::test]
async fn weights_next_batch_when_queue_overflows() {
    let node_dir = tempfile::tempdir().unwrap();
    let metrics = crate::metrics::Metrics::for_test().patterns;
    let (patterns, mut queue) = Patterns::open(&Config::default(), Some(node_dir.path()), &metrics);
    let memory = skald_runtime::memory::MemoryBudget::new(64 << 20);
    let lines: Vec<_> = (0..100).map(|i| (START + i, "took 1 s", "")).collect();
    let make_batch = |lsn| {
        // Only two such batches fit into the queue.
        let reservation = memory.try_reserve(MAX_QUEUED_BYTES / 2).unwrap();
        let batch = batch(&tenant("t"), &[("a", &lines)]);
        Arc::new(BufferedBatch::new(batch, lsn, PushStamp::default(), reservation))
    };
    for lsn in 1..=4 {
        patterns.enqueue(&tenant("t"), &make_batch(lsn));
    }
    assert_eq!(metrics.skipped_batches.get(), 2);
    while let Ok(queued) = queue.try_recv() {
        patterns.mine_batch(&queued, START).await;
    }
    // The miner weights the next batch that it mines to make up for the two skipped ones, so it counts all 4
    // batches of 100 lines.
    assert_eq!(patterns.streams(&tenant("t"), &selector("{}"), ALL)[0].1, 400);
    patterns.enqueue(&tenant("t"), &make_batch(5));
    assert_eq!(metrics.skipped_batches.get(), 2, "the drained queue accepts batches again");
}
