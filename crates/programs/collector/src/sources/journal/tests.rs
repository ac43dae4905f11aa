//! Tests with fixtures written by systemd itself, one in the compact format and one in the regular format.
//! Both contain the same five entries. One entry is long enough to be compressed.

use std::fs::File;
use std::io::Write as _;

use skald_relabel::RelabelConfig;
use skald_scraper::PositionsConfig;

use super::*;

const COMPACT: &[u8] = include_bytes!("testdata/compact.journal.zst");
const REGULAR: &[u8] = include_bytes!("testdata/regular.journal.zst");

/// Creates a source that reads the journal files in `dir`.
fn new_source(dir: &Path, config: Journal) -> JournalSource {
    let filename = dir.join("positions.yaml").display().to_string();
    let positions =
        Positions::load(&PositionsConfig { filename, ..PositionsConfig::default() }, false).unwrap();
    let rule = RelabelConfig {
        source_labels: vec!["__journal__systemd_unit".into(), "__journal_priority_keyword".into()],
        target_label: "unit".into(),
        ..RelabelConfig::default()
    };
    let path = dir.display().to_string();
    // The fixtures' entries are from 2023 and must never be too old.
    let max_age = crate::config::Period::seconds(1 << 32);
    let config = Journal { path, max_age, ..config };
    let relabeling = Relabeling::compile(&[rule]).unwrap();
    let (outbox, _) = skald_scraper::channel(&Arc::default(), None);
    JournalSource::new(
        "j",
        config,
        SourceContext { relabeling, outbox, positions, metrics: Metrics::new().unwrap() },
    )
}

fn write_fixture(fixture: &[u8], path: &Path) {
    let journal = zstd::decode_all(fixture).unwrap();
    File::create(path).unwrap().write_all(&journal).unwrap();
}

fn lines(batches: &[LineBatch]) -> Vec<String> {
    batches.iter().map(|batch| String::from_utf8(batch.lines[0].text.clone()).unwrap()).collect()
}

#[test]
fn reads_compact_and_regular_formats() {
    for fixture in [COMPACT, REGULAR] {
        let dir = tempfile::tempdir().unwrap();
        write_fixture(fixture, &dir.path().join("system.journal"));
        let batches = new_source(dir.path(), Journal::default()).poll();
        let long = format!("long {}", "x".repeat(2000));
        assert_eq!(lines(&batches), ["line 0", "line 1", "line 2", &long, "line 4"]);
        assert_eq!(batches[3].labels, [("unit".to_owned(), "app.service;error".to_owned())]);
        assert_eq!(batches[0].lines[0].timestamp, Some(1_700_000_000_000_000_000));
    }
}

#[test]
fn resumes_after_last_acknowledged_entry() {
    let dir = tempfile::tempdir().unwrap();
    let journal = dir.path().join("system.journal");
    write_fixture(COMPACT, &journal);
    let mut first = new_source(dir.path(), Journal::default());
    assert_eq!(first.poll().len(), 5);
    assert!(first.poll().is_empty());
    // Simulate acknowledgment of the first two batches. Batch IDs start at 1, and the checkpoint holds the
    // first ID that is not acknowledged.
    first.in_flight.truncate(2);
    first.checkpoint = Checkpoint::new(3);
    first.commit_cursor();
    let cursor = first.positions.cursor("cursor-j").unwrap();
    // This is systemd's cursor for the second entry: `i` is the sequence number.
    let expected_prefix =
        "s=bea74d5f02ea42b8b48572b3b90d304d;i=2;b=0123456789abcdef0123456789abcdef;m=2;t=60a24182d8240;x=";
    assert!(cursor.starts_with(expected_prefix), "{cursor}");
    first.positions.save();
    assert_eq!(new_source(dir.path(), Journal::default()).poll().len(), 3);
}

#[test]
fn follows_rotation_and_closes_archived_file() {
    let dir = tempfile::tempdir().unwrap();
    let journal = dir.path().join("system.journal");
    let archive = dir.path().join("system@1.journal");
    // journald has not written the header yet.
    std::fs::write(&journal, "").unwrap();
    let mut source = new_source(dir.path(), Journal::default());
    assert!(source.poll().is_empty());
    write_fixture(COMPACT, &journal);
    assert_eq!(source.poll().len(), 5);
    std::fs::rename(&journal, &archive).unwrap();
    write_fixture(REGULAR, &journal);
    assert_eq!(source.poll().len(), 5);
    assert!(source.poll().is_empty());
    let open: Vec<_> = source.files.iter().map(|file| &file.path).collect();
    assert_eq!(open, [&journal]);
}

#[test]
fn filters_by_matches_and_formats_as_json() {
    let dir = tempfile::tempdir().unwrap();
    write_fixture(REGULAR, &dir.path().join("system.journal"));
    let config = Journal { matches: "PRIORITY=1".into(), json: true, ..Journal::default() };
    let batches = new_source(dir.path(), config).poll();
    let json = r#""MESSAGE":"line 1","PRIORITY":"1""#;
    assert!(batches.len() == 1 && lines(&batches)[0].contains(json), "{batches:?}");
}

#[test]
fn matches_any_value_of_each_field() {
    let fields = BTreeMap::from([("A".into(), "1".into()), ("B".into(), "2".into())]);
    for matches in ["", "A=1 B=2", "A=1 A=2", "A=2 B=2 A=1"] {
        assert!(is_match(matches, &fields), "{matches}");
    }
    for matches in ["A=2 A=3", "A=1 A=2 B=1", "A=1 C=1"] {
        assert!(!is_match(matches, &fields), "{matches}");
    }
}

#[test]
fn skips_corrupt_files() {
    let dir = tempfile::tempdir().unwrap();
    write_fixture(COMPACT, &dir.path().join("good.journal"));
    let mut truncated = zstd::decode_all(REGULAR).unwrap();
    truncated.truncate(4096);
    std::fs::write(dir.path().join("bad.journal"), truncated).unwrap();
    std::fs::write(dir.path().join("empty.journal"), "").unwrap();
    assert_eq!(new_source(dir.path(), Journal::default()).poll().len(), 5);
}

#[test]
fn reports_a_directory_until_it_can_be_read() {
    let dir = tempfile::tempdir().unwrap();
    let journal = dir.path().join("journal");
    let mut source = new_source(dir.path(), Journal::default());
    source.config.path = journal.display().to_string();

    assert!(source.poll().is_empty());
    assert_eq!(source.unreadable_paths, HashSet::from([journal.clone()]));

    fs::create_dir(&journal).unwrap();
    write_fixture(COMPACT, &journal.join("system.journal"));
    assert_eq!(source.poll().len(), 5);
    assert!(source.unreadable_paths.is_empty());
}
