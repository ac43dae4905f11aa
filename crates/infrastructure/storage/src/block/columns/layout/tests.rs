//! What is derived once for each template must equal what each of its lines would give.

use bytes::Bytes;
use proptest::prelude::*;
use skald_model::{FieldValues, Labels, LabelsRef, StreamId};

use super::*;
use crate::block::columns::ColumnVerifier;
use crate::block::tests::fixtures::{field_options, parse_with_indexes, substring_keys};
use crate::block::{BlockOptions, BlockWriter, FetchedBytes, FieldOptions};

/// In these, `%` becomes a number and `$` an ID.
const KEYS: [&str; 8] = ["a", "b", "c", "a_b", "", "k%", "$", "a_extracted"];
const VALUES: [&str; 22] = [
    "%",
    "-%.%",
    "$",
    "true",
    "null",
    r#""""#,
    r#""text""#,
    r#""line\nbreak""#,
    r#""%""#,
    r#""$""#,
    r#""0x$ and %""#,
    r#""step %/% done""#,
    r#""said \"%\"""#,
    r#""\u%""#,
    r#""\%""#,
    r#""\$""#,
    r#""x=%""#,
    r#"[" x="\u%" "]"#,
    r#"[%,"$",{"a":%}]"#,
    r#"{"b":%,"c":"x"}"#,
    r#"{"b":{"c":"$"}}"#,
    "{}",
];

fn arb_skeleton() -> impl Strategy<Value = String> {
    let member = (prop::sample::select(&KEYS[..]), prop::sample::select(&VALUES[..]))
        .prop_map(|(key, value)| format!(r#""{key}":{value}"#));
    let end = prop::sample::select(vec!["}", "}", "}", "} %", ""]);
    (prop::collection::vec(member, 0..5), end)
        .prop_map(|(members, end)| format!("{{{}{end}", members.join(",")))
}

fn arb_lines() -> impl Strategy<Value = Vec<String>> {
    let line = (any::<prop::sample::Index>(), "[0-9]{1,5}", "[0-9a-f]{3}[a-f][0-9][0-9a-f]{3,9}");
    (prop::collection::vec(arb_skeleton(), 1..4), prop::collection::vec(line, 1..40)).prop_map(
        |(skeletons, lines)| {
            let fill = |(skeleton, number, id): (prop::sample::Index, String, String)| {
                skeleton.get(&skeletons).replace('%', &number).replace('$', &id)
            };
            lines.into_iter().map(fill).collect()
        },
    )
}

fn write_block(lines: &[String], line_page_bytes: usize) -> Bytes {
    let mut writer = BlockWriter::new(&BlockOptions { line_page_bytes, ..BlockOptions::default() }).unwrap();
    writer.enable_field_columns(FieldOptions { readers: skald_logql::field_readers(), ..field_options() });
    writer.begin_stream(&Labels::from_pairs([("app", "a")]), StreamId(1)).unwrap();
    for line in lines {
        writer.add_row(0, line.as_bytes(), LabelsRef::EMPTY).unwrap();
    }
    writer.finish().unwrap().output.into()
}

proptest! {
    #[test]
    fn columns_have_the_fields_that_parsing_each_line_gives(lines in arb_lines(), page_bytes in 100usize..3000) {
        let file = write_block(&lines, page_bytes);
        let meta = parse_with_indexes(&file);
        let columns = meta.column_directory().row_group(0).unwrap();
        let fetched = FetchedBytes::from_file(file);
        let mut verifier = ColumnVerifier::new(columns, lines.len(), &fetched, skald_logql::field_readers()).unwrap();
        for line in &lines {
            prop_assert!(verifier.verify_row(line.as_bytes(), LabelsRef::EMPTY).is_ok(), "{line}");
        }
    }

    #[test]
    fn the_term_index_has_the_words_of_each_line(lines in arb_lines(), page_bytes in 100usize..3000) {
        let meta = parse_with_indexes(&write_block(&lines, page_bytes));
        for (line, row) in lines.iter().zip(0..) {
            for word in line.split(|letter: char| !letter.is_ascii_alphabetic()) {
                let pages = meta.probe(&substring_keys(word));
                prop_assert!(pages.is_none_or(|pages| pages.contains(meta.pages.line.page_for_row(row))), "{word} in {line}");
            }
        }
    }
}

#[test]
fn finds_the_values_of_another_line_of_the_template() {
    let line = br#"{"level":"info","msg":"step 1200","ms":35}"#;
    let template = b"{\"level\":\"info\",\"msg\":\"step \xff\",\"ms\":\xff}";
    let mut reader = (skald_logql::field_readers().0)();
    reader.read(line, &mut FieldValues::default());
    let layout = Layout::new(template, line, &reader.value_spans(line).unwrap()).unwrap();

    let mut ends = Vec::new();
    let values = Vec::from_iter(layout.values(br#"{"level":"info","msg":"step 7","ms":12345}"#, &mut ends));
    assert_eq!(values, [(1, &b"step 7"[..]), (2, b"12345")]);
}
