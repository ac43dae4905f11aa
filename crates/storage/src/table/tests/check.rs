//! Tests that the table check detects inconsistent field columns.

use skald_model::{FieldReader, FieldReaderFactory, Labels, LabelsRef, LineFormat, StreamId};

use super::*;
use crate::block::{BlockOptions, BlockWriter, FieldOptions};

/// Extracts the `level` field, but returns a wrong result for levels that start with `BUG`.
struct LevelReader<const BUG: char>;

impl<const BUG: char> FieldReader for LevelReader<BUG> {
    fn read(&mut self, line: &[u8], each: &mut dyn FnMut(&str, Option<&str>) -> bool) -> LineFormat {
        let line = std::str::from_utf8(line).unwrap();
        let mut each = |name, value| _ = each(name, value);
        match line.strip_prefix("level=") {
            Some(level) if !level.starts_with(BUG) => each("level", Some(level)),
            Some(_) if BUG == 'v' => each("level", Some("another")),
            Some(_) if BUG == 'n' => each("name", Some("another")),
            Some(level) if BUG == 'e' => {
                each("level", Some(level));
                each("extra", Some("1"));
            }
            Some(_) if BUG == 'f' => return LineFormat::Unknown,
            _ => {}
        }
        LineFormat::Logfmt
    }
}

/// Writes a block whose fields are extracted by `readers`, checks the table, and returns the reported errors.
async fn check_errors(readers: fn() -> Box<dyn FieldReader>) -> Vec<String> {
    let catalog = new_catalog(Arc::new(InMemory::new()));
    let mut writer = BlockWriter::new(&BlockOptions::default()).unwrap();
    writer.enable_field_columns(FieldOptions {
        readers: FieldReaderFactory(readers),
        budget_percent: 100,
        preferred: ["level".to_owned()].into(),
        queried: [].into(),
        excluded: [].into(),
    });
    writer.begin_stream(&Labels::from_pairs([("app", "a")]), StreamId(1)).unwrap();
    for (index, line) in
        ["level=info", "level=value", "level=none", "level=form", "level=extra"].into_iter().enumerate()
    {
        let time = i64::from(DATE) * DAY + index as i64;
        writer.add_row(time, line.as_bytes(), LabelsRef::EMPTY).unwrap();
    }
    let finished = writer.finish().unwrap();
    let new = NewBlock { summary: finished.summary.clone(), stream_ids: None, ..block("b") };
    catalog.put_block(&tenant(), &new.path, finished.output.into()).await.unwrap();
    let flush = FlushCommit { blocks: vec![new], app_id: "i".into(), app_version: 1 };
    catalog.commit_flush(&tenant(), &flush).await.unwrap();
    let report = catalog
        .check(&tenant(), VerifyDepth::Rows(FieldReaderFactory(|| Box::new(LevelReader::<'-'>))), CODEC)
        .await
        .unwrap();
    report.unwrap().corrupt.into_iter().map(|corrupt| corrupt.reason).collect()
}

#[tokio::test]
async fn detects_field_columns_that_differ_from_lines() {
    assert_eq!(check_errors(|| Box::new(LevelReader::<'-'>)).await, [""; 0]);
    let mut found = Vec::new();
    for readers in [
        || -> Box<dyn FieldReader> { Box::new(LevelReader::<'v'>) },
        || -> Box<dyn FieldReader> { Box::new(LevelReader::<'n'>) },
        || -> Box<dyn FieldReader> { Box::new(LevelReader::<'f'>) },
        || -> Box<dyn FieldReader> { Box::new(LevelReader::<'e'>) },
    ] {
        found.extend(check_errors(readers).await);
    }
    let expected = |row: usize, what: &str| format!("corrupt block: field index: row {row}: {what}");
    assert_eq!(
        found,
        [
            expected(1, "field \"level\" does not match the line"),
            expected(2, "field \"level\" does not match the line"),
            expected(3, "line format mismatch: line parses as Logfmt"),
            expected(4, "line has no field \"extra\""),
        ]
    );
}
