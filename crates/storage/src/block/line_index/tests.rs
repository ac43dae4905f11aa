use proptest::prelude::*;
use skald_model::LinePredicate;
use skald_model::line_filter::{LineFilter, LineRegex, Needle};
use skald_model::regex::{Mode, Regex};

use super::*;
use crate::block::fetched::FetchedBytes;

fn build_id_filter(pages: &[Vec<Vec<u8>>], bits: f64) -> IdFilter {
    let mut builder = IdFilterBuilder::new(bits);
    for lines in pages {
        let (data, masks) = tokenize(lines);
        builder.add_page(&data, &masks);
    }
    builder.finish().open().unwrap()
}

fn build_word_index(pages: &[Vec<Vec<u8>>]) -> WordIndex {
    let mut builder = WordIndexBuilder::default();
    for lines in pages {
        let (data, masks) = tokenize(lines);
        builder.add_page(&data, &masks);
    }
    WordIndex::open(&builder.finish().into()).unwrap()
}

fn tokenize(lines: &[Vec<u8>]) -> (Vec<u8>, PageMasks) {
    let (data, mut masks) = (lines.concat(), PageMasks::default());
    masks.fill(&data, &lines.iter().map(|l| l.len() as u32).collect::<Vec<_>>());
    (data, masks)
}

fn ids_may_match(filter: &IdFilter, keys: &LineIndexKeys, page: usize) -> bool {
    PageProbe::new(Some(filter), None, keys).may_match(page)
}

fn words_may_match(index: &WordIndex, keys: &LineIndexKeys, page: usize) -> bool {
    PageProbe::new(None, Some(index), keys).may_match(page)
}

fn contains(needle: &[u8]) -> LineIndexKeys {
    LineIndexKeys::new(&LinePredicate { all: vec![LineFilter::Contains(Needle::new(needle))] })
}

fn page(lines: &[&str]) -> Vec<Vec<u8>> {
    lines.iter().map(|l| l.as_bytes().to_vec()).collect()
}

#[test]
fn prunes_by_anchors_and_token_lengths() {
    let filter = build_id_filter(&[page(&["id=4bf92f3577b34da6 ok", "short ab12"])], 16.0);
    let probe = |needle: &str| ids_may_match(&filter, &contains(needle.as_bytes()), 0);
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
    let index = build_word_index(&pages);
    let probe = |needle: &str| {
        (0..3).map(|p| words_may_match(&index, &contains(needle.as_bytes()), p)).collect::<Vec<_>>()
    };
    assert_eq!(probe("code"), [true, true, false], "anywhere in a word");
    assert_eq!(probe(" code"), [true, false, false], "prefix of a word");
    assert_eq!(probe("code=t"), [true, true, false], "suffix of a word; the other run is too short");
    assert_eq!(probe("=timeout,"), [true, false, false], "complete word");
    assert_eq!(probe("=timeouts,"), [false, false, true]);
    assert_eq!(probe("=outs,"), [false, false, false]);
    assert_eq!(probe("outs"), [false, false, true]);
    assert_eq!(probe("get"), [false, false, false], "lookup is case-sensitive");
    assert_eq!(probe("GET the"), [true, false, false], "both words, in any order");
    assert_eq!(probe("beefcafe"), [true, true, true], "may be a fragment of an ID");
    assert_eq!(probe("17"), [true, true, true], "not a word");
    assert_eq!(probe("the"), [true, false, false], "first word in the dictionary");
}

#[test]
fn matches_words_case_insensitively() {
    let index = build_word_index(&[page(&["Connection REFUSED"]), page(&["unused"])]);
    let probe = |text: &str| {
        let regex = Regex::new(&format!("(?i){text}"), Mode::Search).unwrap();
        let regex = LineRegex { regex, required: vec![], folded: vec![vec![text.as_bytes().into()]] };
        let keys = LineIndexKeys::new(&LinePredicate { all: vec![LineFilter::Matches(regex)] });
        (0..2).map(|p| words_may_match(&index, &keys, p)).collect::<Vec<_>>()
    };
    assert_eq!(probe("refused"), [true, false]);
    assert_eq!(probe("connection refused"), [true, false]);
    assert_eq!(probe("used"), [true, true]);
    assert_eq!(probe(" used"), [false, false]);
}

#[test]
fn keeps_pages_with_long_or_overflowing_words() {
    let long = "q".repeat(100);
    let index = build_word_index(&[page(&[&long, "one"]), page(&["two"])]);
    let probe = |index: &WordIndex, needle: &str, p| words_may_match(index, &contains(needle.as_bytes()), p);
    assert!(probe(&index, "qqq", 0) && !probe(&index, "qqq", 1));
    assert!(probe(&index, "zzz", 0), "may be a substring of the long word");
    assert!(!probe(&index, " zzz ", 0), "a complete short word cannot be the long word");
    let index = build_word_index(&[page(&[&format!("7{long}7")]), page(&["two"])]);
    assert!(probe(&index, &format!("7{long}7"), 0), "complete long word");
    assert!(!probe(&index, &format!("7{long}7"), 1));

    let random: Vec<String> = (0..40_000u64)
        .map(|i| format!("{:x}", hash(i)).bytes().map(|b| char::from(b | 0x40)).collect())
        .collect();
    let random = random.iter().map(String::as_str).collect::<Vec<_>>().join(" ");
    let index = build_word_index(&[page(&["first"]), page(&[&random]), page(&["last"])]);
    assert!(index.section_len() < 100 << 10, "{}", index.section_len());
    assert_eq!(index.overflow_pages(), 1, "the random page exceeds the dictionary budget");
    assert!(probe(&index, "first", 0) && probe(&index, "first", 1) && probe(&index, "last", 2));
    assert!(!probe(&index, "last", 0) && !probe(&index, "first", 2));
}

#[test]
fn round_trips_all_posting_list_encodings() {
    let pages: Vec<_> = (0..200)
        .map(|i| {
            let mut lines = vec!["everywhere"];
            lines.extend((i % 2 == 0).then_some("often"));
            lines.extend((i == 77).then_some("once"));
            page(&lines)
        })
        .collect();
    let index = build_word_index(&pages);
    for p in 0..200 {
        assert!(words_may_match(&index, &contains(b"everywhere"), p));
        assert_eq!(words_may_match(&index, &contains(b"often"), p), p % 2 == 0);
        assert_eq!(words_may_match(&index, &contains(b"once"), p), p == 77);
        assert!(!words_may_match(&index, &contains(b"never"), p));
    }
}

#[test]
fn evaluates_conjunctions_and_disjunctions() {
    let filter = build_id_filter(&[page(&["id=aaaaaaa1 id=bbbbbbb2"])], 16.0);
    let literal = |s: &str| LineFilter::Contains(Needle::new(s.as_bytes()));
    let probe = |all: Vec<LineFilter>| ids_may_match(&filter, &LineIndexKeys::new(&LinePredicate { all }), 0);
    assert!(probe(vec![literal("aaaaaaa1"), literal("bbbbbbb2")]));
    assert!(!probe(vec![literal("aaaaaaa1"), literal("ccccccc3")]));
    assert!(probe(vec![LineFilter::Any(vec![literal("ccccccc3"), literal("bbbbbbb2")])]));
    assert!(!probe(vec![LineFilter::Any(vec![literal("ccccccc3"), literal("ddddddd2")])]));
    assert!(
        probe(vec![LineFilter::Any(vec![literal("ccccccc3"), literal("x")])]),
        "one alternative has no keys"
    );
}

#[test]
fn caps_token_length_at_63() {
    let long = format!("{}7", "a".repeat(80));
    let filter = build_id_filter(&[page(&[&long]), page(&["nothing"])], 16.0);
    for len in [62, 63, 64, 70] {
        let needle = &long.as_bytes()[81 - len..];
        assert!(ids_may_match(&filter, &contains(needle), 0), "{len}");
        assert!(!ids_may_match(&filter, &contains(needle), 1), "{len}");
    }
}

#[test]
fn meets_false_positive_rate_and_size_targets() {
    let pages: Vec<_> = (0..20u64)
        .map(|p| (0..1000u64).map(|i| format!("id={:032x}", hash(p * 1000 + i)).into_bytes()).collect())
        .collect();
    let filter = build_id_filter(&pages, 7.0);
    let mut hits = 0;
    for i in 0..1000u64 {
        let keys = contains(format!("{:032x}", hash(1 << 40 | i)).as_bytes());
        hits += (0..20).filter(|p| ids_may_match(&filter, &keys, *p)).count();
    }
    // Two anchors with a false positive rate of 3% each give 0.1%, or 20 in 20,000.
    assert!(hits < 60, "{hits}");
    let keys = 20 * 2 * 1000;
    assert!(filter.memory_bytes() * 8 < keys * 15 / 2, "{} bytes", filter.memory_bytes());
}

#[test]
fn prunes_across_multiple_windows() {
    const PAGES: usize = 9000;
    let id = |p: usize| format!("id={:032x}", hash(p as u64));
    let pages: Vec<_> = (0..PAGES).map(|p| page(&[&id(p), "no id"])).collect();
    let filter = build_id_filter(&pages, 7.0);
    let (mut found, mut lookups) = (0, 0);
    for p in (0..PAGES).step_by(191) {
        let probe = PageProbe::new(Some(&filter), None, &contains(id(p).as_bytes()));
        assert!(probe.may_match(p), "{p}");
        found += (0..PAGES).filter(|page| probe.may_match(*page)).count();
        lookups += 1;
    }
    // With so few IDs there are few buckets, so both anchors of an ID sometimes share one.
    assert!(found < lookups * PAGES / 60, "{found}");
}

#[test]
fn lookup_reads_two_slices_per_window() {
    let id = |p: u64| format!("id={:032x}", hash(p));
    let pages: Vec<_> =
        (0..300u64).map(|p| (0..200).map(|i| id(p * 200 + i).into_bytes()).collect()).collect();
    let full = build_id_filter(&pages, 7.0);
    let keys = contains(id(777).as_bytes());
    let ranges = full.with_slices(FetchedBytes::new()).missing_slices([&keys]);
    assert_eq!(ranges.len(), 2, "{ranges:?}");
    let mut partial = FetchedBytes::new();
    for range in &ranges {
        assert!(range.end - range.start < 2000, "{range:?}");
        partial.insert(range.start, full.slices().get_bytes(range).unwrap());
    }
    let [unfetched, partial] = [FetchedBytes::new(), partial].map(|slices| full.with_slices(slices));
    for p in 0..pages.len() {
        assert_eq!(ids_may_match(&partial, &keys, p), ids_may_match(&full, &keys, p), "{p}");
        assert!(ids_may_match(&unfetched, &keys, p), "unfetched slices must not prune");
    }
}

#[test]
fn corrupt_slice_prunes_nothing() {
    let mut builder = IdFilterBuilder::new(7.0);
    let (data, masks) = tokenize(&page(&["id=4bf92f3577b34da6"]));
    builder.add_page(&data, &masks);
    let BuiltIdFilter { mut slices, header } = builder.finish();
    let (keys, offset) = (contains(b"id=5bf92f3577b34da6"), slices.len() as u64);
    let open_with = |slices: &[u8]| {
        let slices = FetchedBytes::from_file(slices.to_vec().into());
        IdFilter::open(header.clone().into(), offset).unwrap().with_slices(slices)
    };
    assert!(!ids_may_match(&open_with(&slices), &keys, 0));
    slices.iter_mut().for_each(|byte| *byte = !*byte);
    assert!(ids_may_match(&open_with(&slices), &keys, 0));
}

fn hash(i: u64) -> u128 {
    xxhash_rust::xxh3::xxh3_128(&i.to_le_bytes())
}

fn arb_line() -> impl Strategy<Value = String> {
    "([a-z]{1,9}|[a-z]{30,36}|[0-9A-Fa-f]{6,40}|[ é\n=:\"K]|[a-f]{7}[0-9]){0,10}"
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Pages copied from another block's filter are pruned for exactly the same needles.
    #[test]
    fn copied_pages_prune_identically(
        ids in proptest::collection::vec(proptest::collection::vec(0u64..500, 0..30), 1..300),
        splits in any::<[prop::sample::Index; 3]>(),
        bits in 2.0f64..10.0,
    ) {
        let id = |n: u64| format!("id={:032x}", hash(n)).into_bytes();
        let pages: Vec<Vec<Vec<u8>>> = ids.iter().map(|ids| ids.iter().map(|n| id(*n)).collect()).collect();
        let source = build_id_filter(&pages, bits);
        let mut splits = splits.map(|c| c.index(pages.len() + 1));
        splits.sort_unstable();
        let mut copy = IdFilterBuilder::new(bits);
        let (data, masks) = tokenize(&page(&["a page of its own: id=aaaaaaa1"]));
        copy.add_page(&data, &masks);
        copy.copy_pages(&source, splits[0]..splits[1]);
        copy.copy_pages(&source, splits[1]..splits[2]);
        copy.add_page(&data, &masks);
        let copy = copy.finish().open().unwrap();
        prop_assert_eq!(copy.pages(), splits[2] - splits[0] + 2);
        for n in (0..500).step_by(25) {
            let keys = contains(&id(n));
            let [copied, original] = [&copy, &source].map(|f| PageProbe::new(Some(f), None, &keys));
            for page in splits[0]..splits[2] {
                prop_assert_eq!(copied.may_match(page - splits[0] + 1), original.may_match(page));
            }
        }
        let own = contains(b"id=aaaaaaa1");
        prop_assert!(ids_may_match(&copy, &own, 0) && ids_may_match(&copy, &own, copy.pages() - 1));
    }
}

proptest! {
    /// Every substring of a line matches the line's page. The ID filter also matches it in upper case.
    #[test]
    fn no_false_negatives(
        lines in proptest::collection::vec(arb_line(), 1..20),
        per_page in 1usize..5,
        picks in proptest::collection::vec((any::<prop::sample::Index>(), any::<prop::sample::Index>(), 1usize..60), 1..30),
        bits in 2.0f64..10.0,
    ) {
        let lines: Vec<Vec<u8>> = lines.into_iter().map(String::into_bytes).collect();
        let pages: Vec<Vec<Vec<u8>>> = lines.chunks(per_page).map(<[_]>::to_vec).collect();
        let (filter, index) = (build_id_filter(&pages, bits), build_word_index(&pages));
        for (line, start, len) in picks {
            let i = line.index(lines.len());
            let text = &lines[i];
            if text.is_empty() { continue; }
            let start = start.index(text.len());
            let needle = &text[start..text.len().min(start + len)];
            prop_assert!(ids_may_match(&filter, &contains(needle), i / per_page));
            prop_assert!(words_may_match(&index, &contains(needle), i / per_page));
            prop_assert!(ids_may_match(&filter, &contains(&needle.to_ascii_uppercase()), i / per_page));
            // Every page that contains the needle must be a candidate.
            for (p, lines) in pages.iter().enumerate() {
                if lines.iter().any(|l| memchr::memmem::find(l, needle).is_some()) {
                    prop_assert!(ids_may_match(&filter, &contains(needle), p));
                    prop_assert!(words_may_match(&index, &contains(needle), p));
                }
            }
        }
    }

    #[test]
    fn corrupt_word_index_never_panics(offset in any::<prop::sample::Index>(), byte in any::<u8>()) {
        let mut builder = WordIndexBuilder::default();
        for lines in [page(&["one two", "three"]), page(&["two"])] {
            let (data, masks) = tokenize(&lines);
            builder.add_page(&data, &masks);
        }
        let mut section = builder.finish();
        let offset = offset.index(section.len());
        section[offset] = byte;
        let _ = WordIndex::open(&section.into()).map(|index| words_may_match(&index, &contains(b" two "), 1));
    }

    #[test]
    fn random_sections_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
        let _ = WordIndex::open(&bytes.clone().into()).map(|index| words_may_match(&index, &contains(b"=code"), 0));
        let keys = contains(b"=4bf92f35");
        let _ = LegacyIdFilter::open(bytes.clone().into()).map(|f| PageProbe::for_legacy_block(&f, None, &keys).may_match(0));
        let _ = IdFilter::open_single_section(bytes.clone().into()).map(|f| ids_may_match(&f, &keys, 0));
        let header = [&crc32fast::hash(&bytes).to_le_bytes()[..], &bytes].concat();
        let slices = FetchedBytes::from_file(bytes.into());
        let _ = IdFilter::open(header.into(), 50).map(|f| ids_may_match(&f.with_slices(slices), &keys, 0));
    }

    #[test]
    fn corrupt_id_filter_never_panics(position in any::<prop::sample::Index>(), byte in any::<u8>()) {
        let mut builder = IdFilterBuilder::new(4.0);
        for _ in 0..3 {
            let (data, masks) = tokenize(&page(&["id=4bf92f3577b34da6 id=aaaaaaa1", "id=bbbbbbb2"]));
            builder.add_page(&data, &masks);
        }
        let BuiltIdFilter { mut slices, mut header } = builder.finish();
        let position = position.index(header.len() + slices.len());
        match position.checked_sub(header.len()) {
            Some(position) => slices[position] = byte,
            None => header[position] = byte,
        }
        let crc = crc32fast::hash(&header[4..]).to_le_bytes();
        header[..4].copy_from_slice(&crc);
        let offset = slices.len() as u64;
        let slices = FetchedBytes::from_file(slices.into());
        let filter = IdFilter::open(header.into(), offset).map(|f| f.with_slices(slices));
        let _ = filter.map(|f| ids_may_match(&f, &contains(b"=4bf92f35"), 1));
    }
}
