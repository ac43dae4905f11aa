//! Compatibility tests against files of each format version. Deployed tables contain such files.
//!
//! The versions differ in their *sections*, the indexes that Skald adds to a Parquet file. `probe` looks a string up
//! in those, and returns the pages that may contain it, or `None` if no index applies.

use skald_model::time::SECOND;

use super::*;

/// The rows of [`entries`], with all sections of format version 1.
pub(crate) const V1: Bytes = Bytes::from_static(include_bytes!("../../../tests/golden/v1.parquet"));
/// The rows of [`entries`] in three row groups, with the fields that [`field_options`] extracts.
const V2: Bytes = Bytes::from_static(include_bytes!("../../../tests/golden/v2.parquet"));
/// Earlier variants of version 1: the index of trace IDs is a Bloom filter per page, or lies next to the footer.
pub(crate) const EARLY_V1: [Bytes; 2] = [
    Bytes::from_static(include_bytes!("../../../tests/golden/old-id-filter.parquet")),
    Bytes::from_static(include_bytes!("../../../tests/golden/id-filter-in-tail.parquet")),
];

fn entries() -> Vec<Entry> {
    let entry = |n: u64| {
        let hash = (n + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let level = if n.is_multiple_of(7) { "error" } else { "info" };
        let sha = format!("{hash:016x}{:016x}{:016x}", !hash, hash.wrapping_mul(3));
        let (trace, user) = (format!("{:016x}", hash.wrapping_mul(5)), format!("u{}", n % 4));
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
fn reads_version_1_without_its_indexes() {
    assert_eq!(read_entries(&V1), entries());
    for file in EARLY_V1.into_iter().chain([V1]) {
        let (meta, mut digest) = (parse_with_indexes(&file), Digest::default());
        for entry in read_entries(&file) {
            digest.add(EntryHash::new(entry.timestamp, entry.line.as_bytes(), entry.metadata.as_ref()));
        }
        assert_eq!((meta.version(), digest), (1, meta.streams().totals().digest));
        assert!(BlockSummary::from_footer(&meta).unwrap().is_legacy());
        assert_eq!(meta.probe(&substring_keys("nowhere 0123456789")), None);
        let columns = meta.row_group_columns(0).unwrap();
        assert!(columns.is_legacy() && !columns.has_fields());
        assert_eq!(columns.unavailable_metadata(&projection(&["user"], &[])).is_some(), meta.has_metadata());
        assert!(inspect(&file, file.len() as u64).unwrap().starts_with("block format 1"));
    }
    // 20 rows of the first stream have structured metadata, each 30 bytes of names and values.
    assert_eq!(parse_with_indexes(&V1).streams().get(0).unwrap().metadata_bytes, 20 * 30);
}

/// Fails if the encoding of a section changes but its version does not.
#[test]
fn reads_version_2() {
    assert_eq!(read_entries(&V2), entries());
    assert_sections_match_rows(&V2);
    let meta = parse_with_indexes(&V2);
    assert_eq!((meta.version(), meta.row_groups.len()), (2, 3));
    assert_eq!(meta.exposed_fields(), ["ip", "level", "run", "sha"]);
    assert!(meta.sections().get(format::ROLLUP).is_some());
    for absent in ["warning", "10.0.77.7", "exp_4299", "=0123456789abcdef"] {
        assert!(meta.probe(&substring_keys(absent)).unwrap().is_empty(), "{absent}");
    }
}
