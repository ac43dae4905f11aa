//! Tests of shapes, patterns and mining through the public API.

use proptest::prelude::*;
use skald_model::Cancellation;
use skald_regex::{Mode, Regex};

use crate::cluster::WeightedShape;
use crate::table::MAX_BYTES;
use crate::{Mined, MinedPattern, Pattern, ShapeTable, Shaper, mine};

const NAMES: [&str; 5] = ["alice", "bob", "carol", "dave", "erin"];

fn table<L: AsRef<[u8]>>(lines: &[L]) -> ShapeTable {
    let mut table = ShapeTable::default();
    let mut shaper = Shaper::default();
    for line in lines {
        table.add(&mut shaper, line.as_ref().len() as i64 % 7, line.as_ref(), 3);
    }
    table
}

fn mined(tables: &[&ShapeTable]) -> Mined {
    mine(tables, &Cancellation::default()).unwrap()
}

fn line_count(mined: &MinedPattern) -> u64 {
    mined.stats.iter().map(|(_, stats)| stats.extent.lines).sum()
}

/// Returns the sorted patterns of `lines`.
fn patterns(lines: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<String> {
    let mined = mined(&[&table(&Vec::from_iter(lines))]);
    let mut patterns: Vec<_> = mined.patterns.iter().map(|mined| mined.pattern.to_string()).collect();
    patterns.sort();
    patterns
}

/// Returns a word of letters that is different for each `seed`.
fn random_word(seed: usize) -> String {
    let hash = xxhash_rust::xxh3::xxh3_64(&seed.to_le_bytes());
    hash.to_le_bytes().iter().map(|byte| char::from(b'j' + byte % 16)).collect()
}

#[test]
fn masks_values() {
    for (line, shape) in [
        (&b"2026-01-02T03:04:05.678+0000 took 5.1ms."[..], "<#> took <#>."),
        (b"[Sun Dec  4 04:51:09 2005] pod web-7d4b9-xkqzt ready", "[<#>] pod <#> ready"),
        (b"dump Zm9v+DI+wVKO/x= in c++", "dump <#>= in c++"),
        (b"at Mon, 02 Jan 2006, not in May", "at <#>, not in May"),
        (b"   7: [    0.48] main.go:12 status=500", "<#>: [<#>] main.go:<#> status=<#>"),
        (b"\x1b[1;31mERROR\x1b[m full", "<#>ERROR<#> full"),
        (" 45%|██▌  | 45/100 in 3µs".as_bytes(), "<#> in <#>"),
        (b"\r 1 it\r 2 it\rdone in 3s\r", "<...>done in <#>\r"),
        (b"GET http://10.0.0.1/a\r\nHost: x\r\nb", "GET http://<#>\r\nHost: x\r\nb"),
        ("用户42登录".as_bytes(), "用户<#>登录"),
        (b"a\xff\x01b <_> <\\#>", r"a<#>b <\_> <\\#>"),
    ] {
        assert_eq!(patterns([line]), [shape]);
    }
}

#[test]
fn long_entry_keeps_its_start_and_last_line() {
    let traceback = |frames, error| format!("Traceback:\n{}{error}\n", "  File x, line 1\n".repeat(frames));
    let found = patterns([traceback(300, "KeyError"), traceback(400, "KeyError"), traceback(300, "OSError")]);
    assert_eq!(found.len(), 2);
    assert!(found[0].starts_with("Traceback:\n") && found[0].ends_with("<...>\nKeyError\n"));
}

#[test]
fn names_hosts_and_paths_are_variables() {
    let logins = NAMES.map(|name| format!("session opened for {name} on tty1"));
    assert_eq!(patterns(logins), ["session opened for <_> on <#>"]);
    assert_eq!(patterns(["user bob logged in", "user eve logged in", "user ann logged in"]).len(), 1);
    assert_eq!(
        patterns(["read /etc/hosts from a.example", "read /tmp from 10.0.0.1"]),
        ["read <_> from <_>"]
    );
    assert_eq!(
        patterns(["evicting web-xkqzt, id deadbeef", "evicting db-7, id 1f"]),
        ["evicting <_>, id <_>"]
    );
    assert_eq!(patterns(["INFO [main] got it", "INFO [IPC handler 2] got it"]), ["INFO [<*>] got it"]);
    assert_eq!(patterns(["sent 5 bytes to x", "sent 2048 bytes (2 KB) to x"]), ["sent <#> bytes<*>to x"]);
}

#[test]
fn finds_variables_that_change_together() {
    let lines = (0..20).map(|i| format!("copy {} to {} now", random_word(i), random_word(i + 20)));
    assert_eq!(patterns(lines), ["copy <_> to <_> now"]);
}

#[test]
fn outcomes_levels_and_verbs_stay_apart() {
    let words = "SUCCESS FAILED timeout true false nan warn ValueError job.failed stopped paused 失败 成功";
    for template in
        ["Marking task as {}. dag_id=etl", "the task ended with outcome={}", r#"{"a":1,"b":"{}"}"#]
    {
        let lines: Vec<_> = words.split(' ').chain(NAMES).map(|word| template.replace("{}", word)).collect();
        let found = patterns(&lines);
        assert!(lines[..13].iter().all(|line| found.contains(&line.replace('1', "<#>"))), "{found:#?}");
    }
}

#[test]
fn losses_that_are_not_finite_stay_apart() {
    let losses = ["0.5", "nan", "-inf", "tensor([1.5])", "tensor([nan])"];
    assert_eq!(patterns(losses.map(|loss| format!("{{'loss': {loss}, 'epoch': 1}}"))).len(), 4);
}

#[test]
fn rare_word_is_not_swallowed() {
    for template in
        ["the cache is {} today", "mode={} n=1", "uses /etc/{} now", r#"{"msg":"hi","mode":"{}"}"#]
    {
        for usual in [&NAMES[..1], &NAMES] {
            let words = usual.iter().cycle().take(1000).chain(&["odd"]);
            let found = patterns(words.map(|word| template.replace("{}", word)));
            assert!(found.len() == 2 && found.iter().any(|pattern| pattern.contains("odd")), "{found:?}");
        }
    }
}

#[test]
fn message_decides_in_structured_lines() {
    let lines = |format: fn(&str, &str, bool) -> String| {
        ["cache miss", "cache hit"].into_iter().flat_map(move |message| {
            NAMES.into_iter().flat_map(move |model| [true, false].map(|flag| format(message, model, flag)))
        })
    };
    assert_eq!(
        patterns(lines(|message, model, flag| format!(
            r#"{{"msg":"{message}","model":"{model}","gpu":{flag}}}"#
        ))),
        [r#"{"msg":"cache hit","model":"<_>","gpu":<_>}"#, r#"{"msg":"cache miss","model":"<_>","gpu":<_>}"#]
    );
    assert_eq!(
        patterns(lines(|message, model, flag| format!(r#"msg="{message}" {model}="a {flag}" n=1"#))),
        [r#"msg="cache hit" <_>="<*>" n=<#>"#, r#"msg="cache miss" <_>="<*>" n=<#>"#]
    );
}

#[test]
fn tables_are_mined_jointly() {
    let tables = NAMES.map(|name| table(&[format!("session opened for {name}")]));
    let mined = mined(&tables.each_ref());
    assert_eq!(mined.patterns.len(), 1);
    assert_eq!(Vec::from_iter(mined.patterns[0].stats.iter().map(|(table, _)| *table)), [0, 1, 2, 3, 4]);
}

#[test]
fn mining_can_be_cancelled() {
    let cancellation = Cancellation::default();
    cancellation.cancel();
    assert!(mine(&[&table(&["a"])], &cancellation).is_err());
}

#[test]
fn full_table_keeps_all_counts_and_rare_lines() {
    let noises: [fn(usize) -> String; 2] = [
        |i| format!("INFO user {} logged in", random_word(i)),
        |i| format!("INFO prompt {} {} {}", random_word(i), random_word(i + 1), random_word(i + 2)),
    ];
    for noise in noises {
        let rare =
            ["INFO the disk is nearly full".to_owned(), noise(0).replacen(&random_word(0), "failed", 1)];
        let lines: Vec<_> = rare.iter().cloned().chain((1..4000).map(noise)).collect();
        let table = table(&lines);
        assert!(table.is_generalized() && table.memory_bytes() <= MAX_BYTES);
        let mined = mined(&[&table]);
        let mut shaper = Shaper::default();
        assert_eq!(mined.patterns.iter().map(line_count).sum::<u64>(), lines.len() as u64);
        assert!(lines.iter().all(|line| mined.classify(&mut shaper, line.as_bytes()).is_some()));
        assert!(rare.iter().all(|line| mined.patterns.iter().any(|mined| mined.pattern.0 == *line)));
    }
}

#[test]
fn lowered_limit_survives_encoding_and_merging() {
    let mut merged = ShapeTable::default();
    for part in 0..4 {
        let mut part =
            table(&Vec::from_iter((0..100).map(|i| format!("got {}", random_word(100 * part + i)))));
        part.lower_limit(MAX_BYTES / 4);
        let mut encoded = Vec::new();
        part.encode(&mut encoded);
        merged.merge(&ShapeTable::decode(&mut &encoded[..]).unwrap());
        assert!(!part.is_generalized() && merged.memory_bytes() <= MAX_BYTES / 4);
    }
    assert!(merged.is_generalized());
    assert_eq!(merged.counts().map(|shape| shape.extent.lines).sum::<u64>(), 400);
}

#[test]
fn recurring_line_escapes_a_truncated_family() {
    let noise =
        (0..4000).map(|i| format!("prompt {} {} {}", random_word(i), random_word(i + 1), random_word(i + 2)));
    let late = ["prompt is too long", "prompt is too long", "prompt has failed once"].map(String::from);
    let found = patterns(noise.chain(late.clone()));
    assert!(late.iter().all(|line| found.contains(line)));
}

#[test]
fn example_is_truncated_at_a_character() {
    let mined = mined(&[&table(&["語".repeat(2000)])]);
    assert_eq!(*mined.patterns[0].stats[0].1.examples[0].line, *"語".repeat(341).as_bytes());
}

#[test]
fn wildcards_match_words_or_any_text() {
    let matches = |pattern, line: &str| Pattern::parse(pattern).unwrap().matches(line.as_bytes());
    assert!(matches("a <_> b", "a x:1 2 b") && !matches("a <_> b", "a x y b") && !matches("a<_>b", "ab"));
    assert!(matches("a <*> b", "a x b y b") && !matches("a <*> b", "a x b y"));
    assert!(matches("took <#>", "took 5ms") && !matches("took <#>", "took long"));
    assert!(!matches(&format!("{}b", "<*>a<_>a".repeat(50)), &"a".repeat(500)));
    assert!(Pattern::parse("took 5ms").unwrap_err().to_string().contains("write <#>"));
}

#[test]
fn regex_rejects_other_words() {
    let regex =
        Regex::new(&Pattern::parse("<#> user <_> loss <#>").unwrap().to_regex(), Mode::Search).unwrap();
    assert!(regex.is_match(b"Jan  2 03:04:05 user bob loss 1e-05"));
    for line in
        ["1 user bob loss NaN", "1 user bob loss 2 failed", "1 ERROR user bob loss 2", "1 user a b loss 2"]
    {
        assert!(!regex.is_match(line.as_bytes()), "{line}");
    }
}

#[test]
fn loki_text_has_no_named_or_adjacent_captures() {
    assert_eq!(Pattern::parse(r"<#><*> <nil> <\_> <#>>").unwrap().to_loki(), "<_> <<_>> <<_>> <_>>");
}

/// Returns lines that are variations of one another, made of the fragments that the rules look for.
fn lines() -> impl Strategy<Value = Vec<Vec<u8>>> {
    let text = "a|bob|user|x.y|/p|failed|INFO|msg|k|//|?|Jan|KB|7|1.5|-|.|:|,|=|\"|'|\\|[|]|(|{|}|<|>|_|#|*|<_>|µ|語|█|\n|\t|\r|\x01|\x1b[|m";
    let fragment = prop_oneof![
        60 => prop::sample::select(Vec::from_iter(text.split('|').map(Vec::from))),
        30 => Just(b" ".to_vec()),
        15 => "[g-k]{2}".prop_map(Vec::from),
        2 => any::<u8>().prop_map(|byte| vec![byte]),
        2 => (1usize..70).prop_map(|length| vec![b'z'; length]),
    ];
    let edits = prop::collection::vec((any::<prop::sample::Index>(), fragment.clone(), any::<bool>()), 0..3);
    let repeats = prop_oneof![30 => Just(1), 1 => Just(250)];
    (prop::collection::vec(fragment, 1..16), prop::collection::vec(edits, 1..30), repeats).prop_map(
        |(base, variations, repeats)| {
            let vary = |edits: Vec<(prop::sample::Index, Vec<u8>, bool)>| {
                let mut line = base.clone();
                for (index, fragment, is_deleted) in edits {
                    *index.get_mut(&mut line) = if is_deleted { Vec::new() } else { fragment };
                }
                line.concat().repeat(repeats)
            };
            variations.into_iter().take(if repeats > 1 { 4 } else { usize::MAX }).map(vary).collect()
        },
    )
}

/// Returns `true` if `line` matches `pattern` as Loki's `|>` defines it.
fn matches_loki(pattern: &str, line: &[u8]) -> bool {
    let mut literals = Vec::from_iter(pattern.split("<_>").map(str::as_bytes)).into_iter();
    let Some(mut rest) = line.strip_prefix(literals.next().unwrap()) else { return false };
    let Some(last) = literals.next_back() else { return rest.is_empty() };
    for literal in literals {
        let found = rest.get(1..).and_then(|rest| memchr::memmem::find(rest, literal));
        let Some(offset) = found.filter(|_| !literal.is_empty()) else { return false };
        rest = &rest[1 + offset + literal.len()..];
    }
    rest.len() > last.len() && rest.ends_with(last)
}

proptest! {
    #[test]
    fn filter_selects_exactly_the_counted_lines(lines in lines()) {
        let (mined, mut shaper) = (mined(&[&table(&lines)]), Shaper::default());
        for (index, found) in mined.patterns.iter().enumerate() {
            let parse = |pattern: &Pattern| Pattern::parse(&pattern.to_string()).unwrap();
            prop_assert_eq!(&parse(&found.pattern), &found.pattern);
            let mut count = 0;
            for line in &lines {
                let is_selected = found.pattern.matches(line) && !found.exclusions.iter().any(|p| p.matches(line));
                prop_assert_eq!(is_selected, mined.classify(&mut shaper, line) == Some(index));
                count += u64::from(is_selected);
            }
            prop_assert_eq!(count, line_count(found));
        }
    }

    #[test]
    fn cluster_pattern_matches_its_shapes(lines in lines()) {
        let table = table(&lines);
        let shapes: Vec<_> = table.iter().map(|(text, stats)| WeightedShape { text, lines: stats.extent.lines }).collect();
        let mut matcher = crate::pattern::Matcher::default();
        for cluster in crate::cluster::cluster(&shapes, &Cancellation::default()).unwrap() {
            for shape in cluster.shapes {
                prop_assert!(matcher.matches(&cluster.pattern, shapes[shape].text.as_bytes()), "{}", cluster.pattern);
            }
        }
    }

    #[test]
    fn literals_and_loki_text_have_no_false_negatives(lines in lines()) {
        for MinedPattern { pattern, .. } in mined(&[&table(&lines)]).patterns {
            for line in lines.iter().filter(|line| pattern.matches(line)) {
                prop_assert!(pattern.literals().iter().all(|literal| memchr::memmem::find(line, literal).is_some()));
                prop_assert!(matches_loki(&pattern.to_loki(), line), "{}", pattern);
            }
        }
    }

    #[test]
    fn result_is_independent_of_order_and_partition(
        (lines, shuffled) in lines().prop_flat_map(|lines| (Just(lines.clone()), Just(lines).prop_shuffle())),
        part_length in 1usize..10,
    ) {
        let mut merged = ShapeTable::default();
        for part in shuffled.chunks(part_length) {
            let mut encoded = Vec::new();
            table(part).encode(&mut encoded);
            merged.merge(&ShapeTable::decode(&mut &encoded[..]).unwrap());
        }
        prop_assert_eq!(&merged, &table(&lines));
        let describe = |table| format!("{:?}", mined(&[table]).patterns);
        prop_assert_eq!(describe(&merged), describe(&table(&lines)));
    }

    #[test]
    fn corrupt_table_causes_no_panic(lines in lines(), index: prop::sample::Index, byte: u8) {
        let mut encoded = Vec::new();
        table(&lines).encode(&mut encoded);
        *index.get_mut(&mut encoded) = byte;
        if let Some(table) = ShapeTable::decode(&mut &encoded[..]) {
            mined(&[&table]);
        }
    }

    #[test]
    fn parsed_pattern_round_trips(text in r"(<|>|\\|_|#|\*|\.\.\.|a){0,12}") {
        prop_assert_eq!(Pattern::parse(&text).unwrap().to_string(), text);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn regex_has_no_false_negatives(lines in lines()) {
        for MinedPattern { pattern, .. } in mined(&[&table(&lines)]).patterns.iter().take(3) {
            let regex = Regex::new(&pattern.to_regex(), Mode::Search).unwrap();
            for line in lines.iter().filter(|line| str::from_utf8(line).is_ok() && pattern.matches(line)) {
                prop_assert!(regex.is_match(line), "{} {:?}", pattern, str::from_utf8(line));
            }
        }
    }
}
