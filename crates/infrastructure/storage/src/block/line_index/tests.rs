//! Tests of the ID filter and the term index: they never prune a page with a match, and prune most others.
//!
//! A search returns the pages that may match, so `[0; 0]`, the empty array, means that all are pruned.

use proptest::prelude::*;
use proptest::sample::Index;
use skald_model::line_filter::LineFilter;
use skald_model::{LinePredicate, RequiredValue};

use super::ids::ID_FILTER;
use super::terms::TERM_INDEX;
use super::*;
use crate::block::tests::fixtures::{
    arb_corruption, contains, fetch, folded_keys, substring_keys, value_keys,
};

/// The lines of a page.
type Page = Vec<String>;

fn page(lines: &[&str]) -> Page {
    lines.iter().map(|line| (*line).to_owned()).collect()
}

fn add_page(builder: &mut dyn IndexBuilder, lines: &[String], metadata: &str) {
    let text = lines.concat();
    let mut masks = PageMasks::default();
    let lengths = Vec::from_iter(lines.iter().map(|line| line.len() as u32));
    masks.fill(text.as_bytes(), &lengths);
    builder.add_page(&PageText {
        lines: text.as_bytes(),
        lengths: &lengths,
        masks: &masks,
        word_starts: None,
        metadata: metadata.as_bytes(),
    });
}

/// Returns the header and the data.
fn encode(kind: &IndexKind, pages: &[Page]) -> (Vec<u8>, Vec<u8>) {
    let mut builder = kind.new_builder();
    for lines in pages.iter() {
        add_page(&mut *builder, lines, "");
    }
    let EncodedIndex { header, data } = builder.finish().unwrap();
    (header, data)
}

fn load(kind: &'static IndexKind, header: &[u8], data: &[u8]) -> Result<LoadedIndex> {
    let location = IndexLocation {
        kind,
        parts: vec![PartLocation {
            header: Section::new(header, data.len() as u64),
            data: kind.data.map(|_| Section::new(data, 0)),
        }],
    };
    location.load(&FetchedBytes::from_file([data, header].concat().into()))
}

fn finish(kind: &'static IndexKind, builder: Box<dyn IndexBuilder>) -> LoadedIndex {
    let EncodedIndex { header, data } = builder.finish().unwrap();
    load(kind, &header, &data).unwrap()
}

fn build(kind: &'static IndexKind, pages: &[Page]) -> LoadedIndex {
    let (header, data) = encode(kind, pages);
    load(kind, &header, &data).unwrap()
}

/// Returns the pages that none of `indexes` prunes.
fn candidates(indexes: &[&LoadedIndex], keys: &LineIndexKeys) -> Vec<usize> {
    let mut probe = PageProbe::new(keys);
    for index in indexes.iter() {
        probe.apply(keys, index, &FetchedBytes::new());
    }
    let pages = probe.pages();
    (0..indexes[0].pages()).filter(|page| pages.as_ref().is_none_or(|pages| pages.contains(*page))).collect()
}

fn search(index: &LoadedIndex, needle: &str) -> Vec<usize> {
    candidates(&[index], &substring_keys(needle))
}

fn hash(n: usize) -> u128 {
    xxhash_rust::xxh3::xxh3_128(&(n as u64).to_le_bytes())
}

fn id(n: usize) -> String {
    format!("id={:032x}", hash(n))
}

#[test]
fn prunes_by_anchors_and_token_lengths() {
    let filter = build(&ID_FILTER, &[page(&["id=4bf92f3577b34da6 ok", "short ab12"])]);
    let probe = |needle: &str| search(&filter, needle) == [0];
    assert!(probe("4bf92f3577b34da6"));
    assert!(probe("=4bf92f35"), "prefix at a token boundary");
    assert!(probe("77b34da6 "), "suffix at a token boundary");
    assert!(probe("2f3577b34d"), "infix of a longer token cannot be pruned");
    assert!(probe("4BF92F3577B34DA6"), "filter is case-insensitive");
    assert!(!probe("=5bf92f35"));
    assert!(!probe("77b34da7 "));
    assert!(!probe("4bf92f3577b34da7"), "no token is longer, so both anchors must match");
    assert!(!probe("4bf92f3577b34da6a"), "longer than every token");
    assert!(probe("deadlock detected"), "no ID-like run");
}

#[test]
fn matches_words_at_boundaries() {
    let pages = [
        page(&["the GET failed, code=timeout", "xdecodery"]),
        page(&["beefcafe 17 unicode"]),
        page(&["timeouts"]),
    ];
    let index = build(&TERM_INDEX, &pages);
    let probe = |needle: &str| search(&index, needle);
    assert_eq!(probe("code"), [0, 1], "anywhere in a word");
    assert_eq!(probe(" code"), [0], "prefix of a word");
    assert_eq!(probe("code=t"), [0, 1], "suffix of a word; the other run is too short");
    assert_eq!(probe("=timeout,"), [0], "complete word");
    assert_eq!(probe("=timeouts,"), [2]);
    assert_eq!(probe("=outs,"), [0; 0]);
    assert_eq!(probe("outs"), [2]);
    assert_eq!(probe("get"), [0; 0], "lookup is case-sensitive");
    assert_eq!(probe("GET the"), [0], "both words, in any order");
    assert_eq!(probe("beefcafe"), [0, 1, 2], "may be a fragment of an ID");
    assert_eq!(probe("17"), [0, 1, 2], "not a word");
    assert_eq!(probe("GET"), [0], "first word in the dictionary");
}

#[test]
fn matches_words_case_insensitively() {
    let index = build(&TERM_INDEX, &[page(&["Connection REFUSED"]), page(&["unused"])]);
    let probe = |text: &str| candidates(&[&index], &folded_keys(text));
    assert_eq!(probe("refused"), [0]);
    assert_eq!(probe("connection refused"), [0]);
    assert_eq!(probe("used"), [0, 1]);
    assert_eq!(probe(" used"), [0; 0]);
}

#[test]
fn metadata_has_its_own_term_budget() {
    let mut builder = TERM_INDEX.new_builder();
    let random = Vec::from_iter((0..20_000).map(|n| format!("x{n} "))).concat();
    for metadata in ["", "REQ-8f3a ", &random] {
        add_page(&mut *builder, &page(&["worker-17"]), metadata);
    }
    let index = finish(&TERM_INDEX, builder);
    let anywhere =
        |value: &str| LineIndexKeys::for_value(&RequiredValue::new(skald_model::ValuePlace::Anywhere, value));
    assert_eq!(candidates(&[&index], &anywhere("req-8f3a")), [1, 2], "the last page overflows");
    assert_eq!(search(&index, "worker-18"), [0; 0], "which does not affect line filters");
}

/// Each of `kinds` generates a typical search string from a number. Line `n` has a timestamp and string `n`
/// of every kind, and each page has 100 lines.
#[test]
fn prunes_for_typical_search_strings() {
    const PAGES: usize = 20;
    // Kubernetes generates names from these characters.
    let suffix = |n: usize, len: usize| -> String {
        hash(n).to_le_bytes()[..len]
            .iter()
            .map(|b| char::from(b"bcdfghjklmnpqrstvwxz2456789"[*b as usize % 27]))
            .collect()
    };
    let kinds: [&dyn Fn(usize) -> String; 9] = [
        &|n| hash(n).to_le_bytes()[..7].iter().map(|b| char::from(b'g' + b % 20)).collect(),
        &|n| format!("10.{}.{}.17", n / 100, n % 100),
        &|n| format!("checkout-7d9f8b6c5d-{}", suffix(n, 5)),
        &|n| format!("exp_{}", 4000 + n),
        &|n| format!("worker-{}", 4000 + n),
        &|n| format!("{:032x}", hash(n)),
        &|n| format!("{:032x}{:032x}", hash(!n), hash(n << 20)),
        &|n| format!("{:08x}-{:04x}-4abc-8def-{:012x}", hash(n) as u32, n, hash(!n) >> 80),
        &|n| format!("order=ORD{}", 20_260_101 + 7919 * n),
    ];
    let line =
        |n: usize| format!("2026-01-15T10:00:{:02}.{n}Z {}", n % 60, kinds.map(|kind| kind(n)).join(" "));
    let pages: Vec<Page> =
        (0..PAGES).map(|page| (100 * page..100 * (page + 1)).map(line).collect()).collect();
    let indexes = LINE_INDEXES.map(|kind| build(kind, &pages));
    for kind in kinds {
        let mut false_positives = 0;
        // The pages have `100 * PAGES` lines, so the second half of these 100 strings occurs in none.
        for n in (0..200 * PAGES).step_by(40) {
            let found = candidates(&indexes.each_ref(), &substring_keys(kind(n)));
            assert!(n >= 100 * PAGES || found.contains(&(n / 100)), "{}", kind(n));
            false_positives += found.iter().filter(|page| **page != n / 100).count();
        }
        assert!(false_positives < 100 * PAGES / 8, "{false_positives} for strings like {}", kind(0));
    }
}

#[test]
fn keeps_overflow_page_for_its_class_only() {
    let word = |n: usize| format!("{:x} ", hash(n)).replace(|c: char| c.is_ascii_digit(), "z");
    let pages = [page(&["first"]), (0..4000).map(word).collect(), page(&["last 10.0.0.1"])];
    let (header, _) = encode(&TERM_INDEX, &pages);
    assert!(header.len() < 200, "{}", header.len());
    let index = build(&TERM_INDEX, &pages);
    let mut copy = TERM_INDEX.new_builder();
    assert_eq!([search(&index, "first"), search(&index, "last")], [[0, 1], [1, 2]]);
    assert_eq!(search(&index, "10.0.0.1"), [2]);
    copy.copy_pages(&index.parts[0], 1..3).unwrap();
    assert_eq!(search(&finish(&TERM_INDEX, copy), "first"), [0]);
}

#[test]
fn round_trips_dense_and_sparse_posting_lists() {
    let words = |n: usize| {
        ["everywhere", if n.is_multiple_of(2) { "often" } else { "" }, if n % 277 == 7 { "rare" } else { "" }]
    };
    let index = build(&TERM_INDEX, &Vec::from_iter((0..300).map(|n| page(&words(n)))));
    assert_eq!(search(&index, "everywhere"), Vec::from_iter(0..300));
    assert_eq!(search(&index, "often"), Vec::from_iter((0..300).step_by(2)));
    assert_eq!(search(&index, "rare"), [7, 284]);
}

#[test]
fn evaluates_conjunctions_and_disjunctions() {
    let indexes =
        LINE_INDEXES.map(|kind| build(kind, &[page(&["id=aaaaaaa1 id=bbbbbbb2"]), page(&["word"])]));
    let probe = |clauses: &[&[&str]]| {
        let any =
            |clause: &&[&str]| LineFilter::Any(clause.iter().flat_map(|text| contains(text).all).collect());
        let predicate = LinePredicate { all: clauses.iter().map(any).collect() };
        candidates(&indexes.each_ref(), &LineIndexKeys::new(&predicate))
    };
    assert_eq!(probe(&[&["aaaaaaa1"], &["bbbbbbb2"]]), [0]);
    assert_eq!(probe(&[&["aaaaaaa1"], &["word"]]), [0; 0]);
    assert_eq!(probe(&[&["ccccccc3", "bbbbbbb2"]]), [0]);
    assert_eq!(probe(&[&["ccccccc3", "other"]]), [0; 0]);
    assert_eq!(probe(&[&["aaaaaaa1", "word"]]), [0, 1], "alternatives in different indexes");
    assert_eq!(probe(&[&["ccccccc3", "x"]]), [0, 1], "one alternative has no keys");
}

#[test]
fn finds_parts_of_long_tokens() {
    let sha = |n: usize| format!("{:032x}{:032x}", hash(n), hash(!n));
    let filter = build(&ID_FILTER, &Vec::from_iter((0..40).map(|n| vec![sha(n)])));
    for range in [0..8, 0..33, 5..60, 31..64, 0..64] {
        assert!(search(&filter, &sha(7)[range.clone()]).contains(&7), "{range:?}");
    }
    assert!(search(&filter, &sha(7)[5..60]).len() < 5, "sampled anchors should prune for an infix");
}

#[test]
fn does_not_sample_pages_of_binary_data() {
    let blob = |n: usize| String::from_iter((0..20).map(|part| format!("{:032x}", hash(20 * n + part))));
    let filter = build(&ID_FILTER, &[(0..400).map(blob).collect(), vec![blob(400)]]);
    assert!(filter.memory_bytes() < 2000, "{}", filter.memory_bytes());
    for range in [100..140, 100..400, 0..640] {
        assert_eq!(search(&filter, &blob(399)[range.clone()]), [0]);
        assert!(search(&filter, &blob(400)[range]).contains(&1));
    }
}

#[test]
fn finds_values_in_metadata_and_behind_escapes() {
    let mut builder = ID_FILTER.new_builder();
    add_page(&mut *builder, &page(&["none"]), "info 4bf92f3577b34da6 ");
    add_page(&mut *builder, &page(&[r#"{"id":"4bf92f35\u0037\u0037b34da6"}"#]), "");
    add_page(&mut *builder, &page(&[r#"{"id":"4bf92f3577b34da6"}"#]), "");
    add_page(&mut *builder, &page(&[r#"{"id":"4bf92f3577b34da6ff \u003c"}"#]), "");
    let filter = finish(&ID_FILTER, builder);
    let terms = build(&TERM_INDEX, &vec![page(&["none"]); 4]);
    let probe = |value| candidates(&[&filter, &terms], &value_keys(value));
    assert_eq!(probe("4bf92f3577b34da6"), [0, 1, 2]);
    assert_eq!(probe("info"), [0, 1, 2, 3], "the term index does not look up field values");
}

#[test]
fn meets_false_positive_rate_and_size_targets() {
    let pages: Vec<Page> = (0..20).map(|page| (0..1000).map(|n| id(page * 1000 + n)).collect()).collect();
    let filter = build(&ID_FILTER, &pages);
    let hits: usize = (0..1000).map(|n| search(&filter, &id(1 << 30 | n)[3..]).len()).sum();
    // Two anchors with a false positive rate of 3% each give 0.1%, or 20 in 20,000.
    assert!(hits < 60, "{hits}");
    // 20 pages have 1,000 IDs each, and each ID has two anchors.
    let keys = 20 * 2 * 1000;
    // Fewer than 7.5 bits per anchor.
    assert!(filter.memory_bytes() * 8 < keys * 15 / 2, "{} bytes", filter.memory_bytes());
}

#[test]
fn prunes_across_multiple_windows() {
    const PAGES: usize = 9000;
    let source = build(&ID_FILTER, &Vec::from_iter((0..PAGES).map(|n| page(&[&id(n), "no id"]))));
    let mut copy = ID_FILTER.new_builder();
    for pages in [0..100, 100..5000, 5000..PAGES].into_iter() {
        copy.copy_pages(&source.parts[0], pages).unwrap();
    }
    let copy = finish(&ID_FILTER, copy);
    let mut found = 0;
    let mut lookups = 0;
    for n in (0..PAGES).step_by(191) {
        let pages = search(&source, &id(n));
        assert!(pages.contains(&n) && pages == search(&copy, &id(n)), "{n}");
        found += pages.len();
        lookups += 1;
    }
    // With so few IDs there are few buckets, so both anchors of an ID sometimes share one.
    assert!(found < lookups * PAGES / 60, "{found}");
}

#[test]
fn lookup_reads_two_slices_and_distrusts_missing_or_corrupt_ones() {
    let pages: Vec<Page> = (0..300).map(|page| (0..200).map(|n| id(page * 200 + n)).collect()).collect();
    let (header, data) = encode(&ID_FILTER, &pages);
    let full = load(&ID_FILTER, &header, &data).unwrap();
    let keys = substring_keys(id(777));
    let expected = candidates(&[&full], &keys);
    let loaded_ranges = full.missing_ranges(&keys);
    assert!(expected.len() < 5 && loaded_ranges.is_empty());

    let mut index = full;
    index.parts[0].data = FetchedBytes::new();
    let ranges = index.missing_ranges(&keys);
    assert!(ranges.len() == 2 && ranges.iter().all(|range| range.end - range.start < 2000), "{ranges:?}");
    let probe = |fetched: FetchedBytes| {
        let mut probe = PageProbe::new(&keys);
        probe.apply(&keys, &index, &fetched);
        probe.pages().unwrap()
    };
    let corrupt: Bytes = data.iter().map(|byte| !byte).collect();
    assert_eq!(probe(fetch(&data.into(), ranges.clone())), expected.into_iter().collect());
    assert_eq!(probe(FetchedBytes::new()).len(), 300);
    assert_eq!(probe(fetch(&corrupt, ranges)).len(), 300);
}

fn token_keys(text: &str) -> LineIndexKeys {
    LineIndexKeys::for_value(&RequiredValue::new(skald_model::ValuePlace::Token, text))
}

#[test]
fn a_whole_number_or_span_id_leaves_a_tenth_of_the_pages() {
    let line = |n: u128| {
        format!("job {} trace {:032x}", 100_000 + n * 97, n.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c))
    };
    let pages: Vec<Page> = (0..200).map(|page| (0..50).map(|row| line(page * 50 + row)).collect()).collect();
    let indexes = LINE_INDEXES.map(|kind| build(kind, &pages));
    for text in ["100097", "4821377", "4821377000", "00f067aa0ba902b7"] {
        assert!(candidates(&indexes.each_ref(), &token_keys(text)).len() <= 20, "{text}");
    }
}

#[test]
fn pages_copied_from_a_block_without_a_number_filter_are_not_pruned() {
    let mut indexes = Vec::from([&ID_FILTER, &TERM_INDEX].map(|kind| build(kind, &[page(&["job 48213"])])));
    assert!(complete_for_copy(&mut indexes));

    let mut copy = indexes[2].kind.new_builder();
    indexes[2].copy_pages(&(0..1), &mut *copy).unwrap();
    add_page(&mut *copy, &page(&["other"]), "");
    assert_eq!(candidates(&[&finish(indexes[2].kind, copy)], &token_keys("48213")), [0]);
}

/// Generates pages of terms and tokens that run into each other, also across lines.
fn arb_pages() -> impl Strategy<Value = Vec<Page>> {
    let line = prop_oneof![
        "([a-zA-Z]{1,9}|[a-z]{60,70}|[0-9A-Fa-f]{6,70}|[ é\n=:\"K._-]|[a-f]{7}[0-9]|[0-9]{1,3}){0,10}",
        "([0-2]{1,2}[.]|exp_|pod-|[xXa1.-]){0,16}",
        r"([0-9]{4,9}|[ ._a]|\\n|%3D|\x1b\[1m| {9,40}){0,12}",
    ];
    prop::collection::vec(prop::collection::vec(line, 1..5), 1..8)
}

/// Selects a line, and a start and a length in it.
fn arb_picks() -> impl Strategy<Value = Vec<(Index, Index, usize)>> {
    prop::collection::vec((any::<Index>(), any::<Index>(), prop_oneof![1usize..12, 1usize..90]), 1..40)
}

fn needles<'a>(pages: &'a [Page], picks: &[(Index, Index, usize)]) -> Vec<&'a [u8]> {
    let lines: Vec<&String> = pages.iter().flatten().collect();
    let needle = |(line, start, len): &(Index, Index, usize)| {
        let line = lines[line.index(lines.len())];
        let start = start.index(line.len().max(1));
        &line.as_bytes()[start..line.len().min(start + len)]
    };
    picks.iter().map(needle).collect()
}

#[test]
fn finds_a_token_after_an_escape() {
    for escape in [
        r"\u52a1",
        r"\u0022",
        "%20",
        "%A1",
        "#011",
        "\x1b[K",
        "\x1b(B",
        "0x",
        "(0x",
        r"\x22",
        "\x1b[?25h",
        "^[[31m",
        r"\e[1m",
    ] {
        for text in ["48213", "4821377", "4821377000", "00f067aa0ba902b7"] {
            let line = format!("{}{escape}{text} failed", if escape == "0x" { "" } else { "job" });
            assert!(
                skald_model::token::contains(line.as_bytes(), &memchr::memmem::Finder::new(text)),
                "{line}"
            );
            let indexes = LINE_INDEXES.map(|kind| build(kind, &[page(&["before", &line]), page(&["other"])]));
            assert!(candidates(&indexes.each_ref(), &token_keys(text)).contains(&0), "{line}");
        }
    }
}

proptest! {
    #[test]
    fn never_prunes_page_with_substring(pages in arb_pages(), picks in arb_picks()) {
        let indexes = LINE_INDEXES.map(|kind| build(kind, &pages));
        for needle in needles(&pages, &picks) {
            let [exact, folded] = [substring_keys(needle), folded_keys(needle)].map(|keys| candidates(&indexes.each_ref(), &keys));
            for (page, lines) in pages.iter().enumerate() {
                for window in lines.iter().flat_map(|line| line.as_bytes().windows(needle.len().max(1))) {
                    prop_assert!(window != needle || exact.contains(&page), "{}", needle.escape_ascii());
                    prop_assert!(!window.eq_ignore_ascii_case(needle) || folded.contains(&page), "{}", needle.escape_ascii());
                }
            }
        }
    }

    #[test]
    fn never_prunes_page_with_token(pages in arb_pages()) {
        let indexes = LINE_INDEXES.map(|kind| build(kind, &pages));
        for (page, line) in pages.iter().enumerate().flat_map(|(page, lines)| lines.iter().map(move |line| (page, line))) {
            let line = line.to_ascii_lowercase();
            for text in line.split(|c: char| !c.is_ascii_digit()).chain(line.split([' ', '_'])) {
                if skald_model::token::contains(line.as_bytes(), &memchr::memmem::Finder::new(text)) {
                    prop_assert!(candidates(&indexes.each_ref(), &token_keys(text)).contains(&page), "{text}");
                }
            }
        }
    }

    #[test]
    fn never_prunes_page_with_value(values in prop::collection::vec("([0-9a-fA-Z]{1,40}[-_.:]?){1,3}", 1..8)) {
        let indexes = LINE_INDEXES.map(|kind| {
            let mut builder = kind.new_builder();
            for value in &values {
                add_page(&mut *builder, &page(&["line"]), &format!("other {value} "));
                add_page(&mut *builder, &page(&[&format!("key={value}"), "next"]), "");
            }
            finish(kind, builder)
        });
        for (n, value) in values.iter().enumerate() {
            let pages = candidates(&indexes.each_ref(), &value_keys(value));
            prop_assert!(pages.contains(&(2 * n)) && pages.contains(&(2 * n + 1)), "{value}");
        }
    }

    /// Pages copied from another block's index are pruned for exactly the same needles.
    #[test]
    fn copied_pages_prune_identically(pages in arb_pages(), picks in arb_picks(), splits in any::<[Index; 4]>()) {
        let mut splits = splits.map(|split| split.index(pages.len() + 1));
        splits.sort_unstable();
        let (ranges, own) = ([splits[0]..splits[1], splits[2]..splits[3]], "a page of its own: id=aaaaaaa1");
        let copied: Vec<usize> = ranges.iter().cloned().flatten().collect();
        for kind in LINE_INDEXES {
            let (source, mut copy) = (build(kind, &pages), kind.new_builder());
            add_page(&mut *copy, &page(&[own]), "");
            for range in ranges.iter() { copy.copy_pages(&source.parts[0], range.clone()).unwrap(); }
            add_page(&mut *copy, &page(&[own]), "");
            let copy = finish(kind, copy);
            prop_assert_eq!(copy.pages(), copied.len() + 2);
            for keys in needles(&pages, &picks).into_iter().map(substring_keys) {
                let [before, after] = [&source, &copy].map(|index| candidates(&[index], &keys));
                for (position, page) in copied.iter().enumerate() {
                    prop_assert_eq!(after.contains(&(position + 1)), before.contains(page));
                }
            }
            let found = search(&copy, own);
            prop_assert!(found.contains(&0) && found.contains(&(copied.len() + 1)));
        }
    }

    /// The section checksums match, so the corrupt bytes reach the parsers.
    #[test]
    fn corrupt_index_never_panics(pages in arb_pages(), corruption in arb_corruption()) {
        for kind in LINE_INDEXES {
            let (header, data) = encode(kind, &pages);
            let inner = if kind.data.is_some() {
                load(kind, &header, &corruption.apply(&data))
            } else {
                load(kind, &corruption.apply_decompressed(&header), &data)
            };
            for index in [load(kind, &corruption.apply(&header), &data), inner].into_iter().flatten() {
                pages.iter().flatten().for_each(|line| _ = search(&index, line));
                let mut copy = kind.new_builder();
                let _ = copy.copy_pages(&index.parts[0], 0..index.pages()).and_then(|()| copy.finish());
            }
        }
    }
}
