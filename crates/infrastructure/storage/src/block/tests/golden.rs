//! Compatibility tests against stored files.
//!
//! `probe` looks a string up in the indexes, and returns the pages that may contain it, or `None` if no index applies.

use skald_model::time::SECOND;

use super::*;

/// A block of a format version that no release wrote.
const V2: Bytes = Bytes::from_static(include_bytes!("../../../tests/golden/v2.parquet"));
/// The rows of [`entries`] in three row groups, with the fields that [`field_options`] extracts.
const V3: Bytes = Bytes::from_static(include_bytes!("../../../tests/golden/v3.parquet"));

fn entries() -> Vec<Entry> {
    let entry = |n: u64| {
        let hash = (n + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let level = if n.is_multiple_of(7) { "error" } else { "info" };
        let sha = format!("{hash:016x}{:016x}{:016x}", !hash, hash.wrapping_mul(3));
        let trace = format!("{:016x}", hash.wrapping_mul(5));
        let user = format!("u{}", n % 4);
        let metadata = [("trace_id", &*trace), ("user", &*user)];
        Entry {
            labels: Labels::from_pairs([("app", if n < 30 { "a" } else { "b" })]),
            timestamp: 1_750_000_000 * SECOND + n as i64 * (7 * SECOND + 1),
            line: format!("level={level} ip=10.0.{n}.7 run=exp_{} sha={sha}", 4200 + n),
            metadata: if n.is_multiple_of(3) { Labels::empty() } else { Labels::from_pairs(metadata) },
        }
    };
    (0..60).map(entry).collect()
}

#[test]
fn rejects_version_2() {
    let error = BlockMeta::parse(&V2, V2.len() as u64).unwrap_err();
    assert_eq!(error.to_string(), "block format version 2 is outdated; run `skald table migrate` once");
}

/// Fails if the encoding of a section changes but its version does not.
#[test]
fn reads_version_3() {
    assert_eq!(read_entries(&V3), entries());
    assert_sections_match_rows(&V3);
    let meta = parse_with_indexes(&V3);
    assert_eq!(meta.row_groups.len(), 3);
    assert_eq!(meta.exposed_fields(), ["ip", "level", "run", "sha"]);
    assert!(meta.sections().get(format::ROLLUP).is_some());
    // The block records no hazards, so any page may spell the word with a Kelvin sign.
    assert_eq!(meta.probe(&folded_keys("disk")).unwrap().len(), meta.line_pages());
    assert!(meta.probe(&folded_keys("deadlock")).unwrap().is_empty());
    for absent in ["warning", "10.0.77.7", "exp_4299", "=0123456789abcdef"] {
        assert!(meta.probe(&substring_keys(absent)).unwrap().is_empty(), "{absent}");
    }
}
