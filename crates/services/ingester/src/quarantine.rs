//! Quarantine for WAL records that cannot be replayed safely.
//!
//! Processed delete requests eventually expire from the tenant's list. A record that predates an expired
//! request may contain deleted entries. Flushing it could resurrect them, and dropping it could lose
//! acknowledged entries. It is therefore written to a file that `skald push --format jsonl` accepts, and an
//! operator decides. Undecodable records are quarantined as raw bytes.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};
use skald_model::{Batch, LabelsRef, TenantId};
use skald_runtime::{create_dir_durably, replace_file};

use crate::wal::Lsn;

/// Subdirectory of the WAL directory.
const QUARANTINE_DIR: &str = "quarantine";

/// Writes a record's entries to `<wal_dir>/quarantine/<tenant>/<LSN>.jsonl`, syncs the file, and returns its
/// path. Overwrites an existing file.
pub(crate) fn write_entries(
    wal_dir: &Path,
    tenant: &TenantId,
    lsn: Lsn,
    batch: &Batch,
) -> io::Result<PathBuf> {
    let path = create_tenant_dir(wal_dir, tenant)?.join(format!("{lsn:020}.jsonl"));

    let mut out = Vec::new();
    for stream in &batch.streams {
        let labels = labels_to_json(stream.labels.as_ref());
        for entry in batch.stream_entries(stream) {
            let line = json!({
                // Encode as a string, because JSON parsers may round 64-bit integers.
                "timestamp": entry.timestamp.to_string(),
                "labels": labels,
                "line": String::from_utf8_lossy(batch.entries.line(entry)),
                "metadata": labels_to_json(batch.entries.metadata(entry)),
            });
            serde_json::to_writer(&mut out, &line)?;
            out.push(b'\n');
        }
    }

    replace_file(&path, &out)?;
    Ok(path)
}

/// Writes an undecodable record to `<wal_dir>/quarantine/<tenant>/<LSN>.record` and returns the path.
pub(crate) fn write_raw_record(
    wal_dir: &Path,
    tenant: &TenantId,
    lsn: Lsn,
    encoded: &[u8],
) -> io::Result<PathBuf> {
    let path = create_tenant_dir(wal_dir, tenant)?.join(format!("{lsn:020}.record"));
    replace_file(&path, encoded)?;
    Ok(path)
}

/// Deletes the tenant's files that were written up to the Unix time `second`.
pub(crate) fn remove_until(wal_dir: &Path, tenant: &TenantId, second: i64) -> io::Result<()> {
    let files = match std::fs::read_dir(wal_dir.join(QUARANTINE_DIR).join(tenant.as_str())) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        files => files?,
    };

    for file in files {
        let file = file?;
        if file.metadata()?.mtime() <= second {
            std::fs::remove_file(file.path())?;
        }
    }
    Ok(())
}

fn create_tenant_dir(wal_dir: &Path, tenant: &TenantId) -> io::Result<PathBuf> {
    let dir = wal_dir.join(QUARANTINE_DIR).join(tenant.as_str());
    create_dir_durably(&dir)?;
    Ok(dir)
}

fn labels_to_json(labels: LabelsRef<'_>) -> Value {
    Value::Object(Map::from_iter(labels.iter().map(|(name, value)| (name.to_owned(), value.into()))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_util::{batch, tenant};

    #[test]
    fn writes_entries_in_push_format() {
        let dir = tempfile::tempdir().unwrap();
        let batch = batch(&tenant("t"), &[("a", &[(5, "x \"y\"", "m"), (6, "z", "")])]);
        let path = write_entries(dir.path(), &tenant("t"), 7, &batch).unwrap();
        assert_eq!(path, dir.path().join("quarantine/t/00000000000000000007.jsonl"));
        let text = std::fs::read_to_string(&path).unwrap();
        let lines: Vec<Value> = text.lines().map(|l| serde_json::from_str(l).unwrap()).collect();
        let entry = |t: &str, line: &str, metadata: Value| json!({"timestamp": t, "labels": {"app": "a"}, "line": line, "metadata": metadata});
        assert_eq!(lines, [entry("5", "x \"y\"", json!({"k": "m"})), entry("6", "z", json!({}))]);
    }
}
