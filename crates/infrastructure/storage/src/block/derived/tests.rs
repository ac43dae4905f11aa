use proptest::prelude::*;
use skald_model::line_filter::{LineRegex, Needle};
use skald_model::line_template::{HEX_ID, Match, NUMBER, TemplateFilter};
use skald_model::{Labels, LabelsRef, LineFilter, LinePredicate, StreamId};
use skald_regex::{Mode, Regex};

use super::*;
use crate::block::tests::fixtures::contains;
use crate::block::{BlockMeta, BlockOptions, BlockWriter};

const LINE: &str =
    "(took |failed|x|0x|e|-| |[0-9]{1,9}|[0-9a-f]{8,70}|1a2b3c4d-abcd-1234-a1b2-0123456789ab){0,12}";

struct Written {
    columns: DerivedColumns,
    file: FetchedBytes,
}

/// Writes one row group with a line every `gap` nanoseconds, and verifies its derived columns.
fn write(lines: &[impl AsRef<str>], gap: i64, derive: Derive) -> Written {
    let rows = || {
        lines.iter().zip(0..).map(|(line, row)| (row, (i64::from(row) - 2) * gap, line.as_ref().as_bytes()))
    };
    let mut writer = BlockWriter::new(&BlockOptions { derive, ..BlockOptions::default() }).unwrap();
    writer.begin_stream(&Labels::from_pairs([("app", "a")]), StreamId(1)).unwrap();
    for (_, timestamp, line) in rows() {
        writer.add_row(timestamp, line, LabelsRef::EMPTY).unwrap();
    }

    let file = Bytes::from(writer.finish().unwrap().output);
    let columns = BlockMeta::parse(&file, file.len() as u64).unwrap().derived_columns(0).clone();
    let file = FetchedBytes::from_file(file);
    let verifier = DerivedVerifier::new(&columns, lines.len(), &file).unwrap();
    for (row, timestamp, line) in rows() {
        verifier.verify_row(row, timestamp, line).unwrap();
    }
    Written { columns, file }
}

fn templates(lines: &[impl AsRef<str>]) -> TemplateColumn {
    let Written { columns, file } = write(lines, SECOND / 2, Derive::Always);
    columns.read_templates(&file, lines.len(), &mut Decompressor::default()).unwrap()
}

/// Returns a predicate for a `pattern` whose matches contain `took`.
fn matches(pattern: &str) -> LinePredicate {
    let regex = Regex::new(pattern, Mode::Search).unwrap();
    let required = vec![vec![Needle::new(b"took")]];
    LinePredicate {
        all: vec![LineFilter::Matches(LineRegex { regex, required, folded: vec![], tokens: vec![] })],
    }
}

#[test]
fn replaces_numbers_and_hexadecimal_ids() {
    let column =
        templates(&["12:00 ec2 at 0x7f3a9c00 id=4bf92f3577b34da6 12345678-abcd-1234-a1b2-0123456789ab"]);
    let decoded = column.map(&WordSearch::ALL, Vec::new(), <[u8]>::to_vec);
    let printed = decoded[0].iter().map(|byte| match *byte {
        byte if byte == NUMBER.byte => '◦',
        byte if byte == HEX_ID.byte => '•',
        byte => char::from(byte),
    });
    assert_eq!(String::from_iter(printed), "◦:◦ ec◦ at ◦x• id=• •-•-•-•-•");
}

#[test]
fn decides_filters_that_do_not_depend_on_numbers() {
    let column = templates(&["query 4bf92f3577b34da6 took 25 ms in db"]);
    for (predicate, expected) in [
        (contains("ms in db"), Match::Always),
        (contains("ms in ca"), Match::Never),
        (contains("took 25"), Match::Maybe),
        (contains("query a"), Match::Maybe),
        (matches(r"^query \w+ took \d+ ms\b"), Match::Always),
        (matches(r"took \d+ s"), Match::Never),
        (matches(r"took \d\d ms"), Match::Maybe),
    ] {
        assert_eq!(TemplateFilter::new(&predicate).unwrap().evaluate(&column)[0], expected, "{predicate:?}");
    }
}

#[test]
fn writes_templates_only_where_they_pay() {
    let numbers: Vec<_> = (0..2000u32).map(|i| format!("took {}", i.wrapping_mul(2_654_435_761))).collect();
    let words: Vec<String> =
        numbers.iter().map(|line| line.bytes().map(|byte| char::from(b'g' + byte % 16)).collect()).collect();
    assert!(write(&numbers, 1, Derive::WhereUseful).columns.template_range().is_some());
    assert!(write(&words, 1, Derive::WhereUseful).columns.template_range().is_none());
}

#[test]
fn sparser_streams_get_a_coarser_time_column() {
    for (gap, unit) in [
        (SECOND / 10, Some(SECOND)),
        (SECOND / 2, Some(5 * SECOND)),
        (SECOND, Some(60 * SECOND)),
        (10 * SECOND, None),
    ] {
        assert_eq!(write(&["line"; 300], gap, Derive::WhereUseful).columns.time_unit(), unit);
    }
}

#[test]
fn verification_detects_other_rows() {
    let Written { columns, file } = write(&["took 5 ms"], 0, Derive::Always);
    let verifier = DerivedVerifier::new(&columns, 1, &file).unwrap();
    assert!(verifier.verify_row(0, 1, b"took 5 ms").is_err());
    assert!(verifier.verify_row(0, 0, b"took 5 s").is_err());
}

proptest! {
    #[test]
    fn templates_never_contradict_their_lines(
        lines in prop::collection::vec(LINE, 1..20),
        starts in prop::collection::vec(0..80usize, 8),
        pattern in r"(\^|\\b|\\d|e)?took (\\d\+|\\d|\[a-f\]|\\w\+|\.\*|e|0| |\\b|\$){0,3}",
    ) {
        let column = templates(&lines);
        let text = lines.concat();
        let substrings = starts.iter().filter_map(|start| text.get(*start..start + 3 + start % 7));
        for predicate in substrings.map(contains).chain([matches(&pattern)]) {
            let Some(filter) = TemplateFilter::new(&predicate) else { continue };
            let results = filter.evaluate(&column);
            for (line, code) in lines.iter().zip(column.codes()) {
                let contradiction = !Match::from(predicate.matches(line.as_bytes()));
                prop_assert_ne!(results[*code as usize], contradiction, "{:?} in {}", predicate, line);
            }
        }
    }
}
