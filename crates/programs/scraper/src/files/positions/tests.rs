use super::*;
use crate::files::identity::Stat;

struct Fixture {
    dir: tempfile::TempDir,
    config: PositionsConfig,
}

impl Fixture {
    /// The positions file is in a directory that does not exist yet.
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let filename = dir.path().join("state/positions.yaml").display().to_string();
        Self { dir, config: PositionsConfig { filename, ..PositionsConfig::default() } }
    }

    /// Saves position 6 for `a.log`, and the cursor `cursor-x`.
    fn saved() -> Self {
        let fixture = Self::new();
        let positions = fixture.load();
        fixture.track(&positions, "a.log", 6);
        positions.set_cursor("cursor-x", "abc");
        assert!(positions.save());
        fixture
    }

    fn load(&self) -> Arc<Positions> {
        Positions::load(&self.config, false).unwrap()
    }

    fn path(&self, suffix: &str) -> String {
        format!("{}{suffix}", self.config.filename)
    }

    fn track(&self, positions: &Positions, name: &str, position: u64) -> Arc<SharedRecord> {
        let path = self.dir.path().join(name);
        fs::write(&path, "").unwrap();
        let stat = Stat::from_metadata(&fs::metadata(&path).unwrap());
        let bare = Record::bare(0, path.to_str().unwrap().into(), position);
        positions.track(Record { owner: Some(("job".into(), 1)), stat, ..bare })
    }

    /// Restarts, and returns the offset of each record and whether the sidecar supplied it.
    fn resume(&self) -> Vec<(u64, bool)> {
        let records = self.load().claim(&"job".into(), 1, |_| true);
        records.iter().map(|record| (record.resume_offset(), !record.is_bare())).collect()
    }
}

#[test]
fn writes_promtail_format() {
    let fixture = Fixture::saved();
    let log = fixture.dir.path().join("a.log");
    let expected = format!("positions:\n  {}: \"6\"\n  \"cursor-x\": \"abc\"\n", log.display());
    assert_eq!(fs::read_to_string(fixture.path("")).unwrap(), expected);
    assert_eq!(fixture.resume(), [(6, true)]);
}

#[test]
fn recovers_either_file_from_the_other() {
    for garbage in [&[0; 120][..], b"", b": : broken\n\t-\xff"] {
        for suffix in ["", ".files"] {
            let fixture = Fixture::saved();
            fs::write(fixture.path(suffix), garbage).unwrap();
            assert_eq!(fixture.resume(), [(6, suffix.is_empty())], "{garbage:?} {suffix}");
            assert_eq!(fixture.load().cursor("cursor-x").unwrap(), "abc");
        }
    }
}

#[test]
fn rejects_corrupt_file_without_sidecar_unless_ignored() {
    let mut fixture = Fixture::new();
    write_atomically(Path::new(&fixture.path("")), b": : broken\n\t-").unwrap();
    assert!(Positions::load(&fixture.config, false).err().unwrap().to_string().contains("positions"));
    fixture.config.ignore_invalid_yaml = true;
    assert_eq!(fixture.resume(), []);
}

#[test]
fn follows_edits_by_other_programs() {
    for (position, expected) in [("9", &[(9, false)][..]), ("2", &[(6, true)])] {
        let fixture = Fixture::saved();
        let text = fs::read_to_string(fixture.path("")).unwrap();
        fs::write(fixture.path(""), text.replace("\"6\"", &format!("\"{position}\""))).unwrap();
        assert_eq!(fixture.resume(), expected);
    }
    let fixture = Fixture::saved();
    fs::write(fixture.path(""), "positions: {}\n").unwrap();
    assert_eq!(fixture.resume(), []);
}

#[test]
fn appends_only_changes_and_ignores_torn_tail() {
    let fixture = Fixture::new();
    let positions = fixture.load();
    let [_, b, c] = ["a", "b", "c"].map(|name| fixture.track(&positions, name, 1));
    positions.save();
    let read_sidecar = || fs::read_to_string(fixture.path(".files")).unwrap();
    let first = read_sidecar();
    positions.save();
    assert_eq!(read_sidecar(), first);

    b.update(|record| record.fingerprint.offset = 2);
    let key = c.get().key;
    positions.remove(key);
    positions.save_read_times();
    let second = read_sidecar();
    assert_eq!(second.strip_prefix(&first).unwrap().lines().count(), 2);
    assert_eq!(fixture.resume(), [(1, true), (2, true)]);
    fs::write(fixture.path(".files"), &second[..second.len() - 3]).unwrap();
    assert_eq!(fixture.resume(), [(1, true); 3]);
}

#[test]
fn saves_changes_once_directory_is_writable() {
    let fixture = Fixture::new();
    let obstacle = fixture.dir.path().join("state");
    fs::write(&obstacle, "").unwrap();
    let positions = fixture.load();
    fixture.track(&positions, "a.log", 6);
    assert!(!positions.save());
    fs::remove_file(obstacle).unwrap();
    assert!(positions.save());
    assert_eq!(fixture.resume(), [(6, true)]);
}

#[test]
fn target_prefers_own_records_and_new_targets_share_others() {
    let fixture = Fixture::saved();
    let positions = fixture.load();
    let other = fixture.track(&positions, "a.log", 9);
    let key = other.update(|record| {
        record.owner = Some(("job".into(), 2));
        record.key
    });
    positions.release(key);
    let claim = |target| -> Vec<u64> {
        positions.claim(&"job".into(), target, |_| true).iter().map(Record::resume_offset).collect()
    };
    assert_eq!([3, 1, 2].map(claim), [[9], [6], [9]]);
}

#[test]
fn a_cursor_with_quotes_leaves_the_file_valid() {
    let fixture = Fixture::new();
    let positions = fixture.load();
    positions.set_cursor("cursor-x", r#"{"a":"\n"}"#);
    assert!(positions.save());

    let entries = parse_positions(&std::fs::read(&fixture.config.filename).unwrap()).ok().unwrap();
    assert_eq!(entries["cursor-x"], r#"{"a":"\n"}"#);
}
