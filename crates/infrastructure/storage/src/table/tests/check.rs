//! Tests that the table check detects inconsistent field columns.
//!
//! These tests write a block with a faulty field extractor, and then check the table with a correct one.

use std::sync::LazyLock;

use skald_model::line_fields::Field;
use skald_model::{FieldReader, FieldReaderFactory, FieldValues, Labels, LabelsRef, LineFormat, StreamId};

use super::*;
use crate::block::{BlockOptions, BlockWriter, FieldOptions};

/// Extracts the `level` field, but returns a wrong result for levels that start with the letter `BUG`.
///
/// With `v` it reports a wrong value, with `n` no value, with `f` an unknown line format, and with `e` an
/// extra field. No level starts with `-`, so `LevelReader<'-'>` is always correct.
struct LevelReader<const BUG: char>;

impl<const BUG: char> FieldReader for LevelReader<BUG> {
    fn read(&mut self, line: &[u8], values: &mut FieldValues) -> LineFormat {
        values.clear();
        match str::from_utf8(line).unwrap().strip_prefix("level=") {
            Some(level) if !level.starts_with(BUG) => values.push(0, level.as_bytes()),
            Some(_) if BUG == 'v' => values.push(0, b"another"),
            Some(level) if BUG == 'e' => {
                values.push(0, level.as_bytes());
                values.push(1, b"1");
            }
            Some(_) if BUG == 'f' => return LineFormat::Unknown,
            _ => {}
        }
        LineFormat::Text
    }

    fn fields(&self) -> &[Field] {
        static FIELDS: LazyLock<[Field; 2]> = LazyLock::new(|| {
            ["level", "extra"].map(|name| Field { name: name.to_owned(), json_path: Some(String::new()) })
        });
        &*FIELDS
    }

    fn skip(&mut self, _: u32) {}
}

/// Writes a block whose fields are extracted by `readers`, checks the table, and returns the reported errors.
async fn check_errors(readers: fn() -> Box<dyn FieldReader>) -> Vec<String> {
    let catalog = new_catalog(Arc::new(InMemory::new()));
    let mut writer = BlockWriter::new(&BlockOptions::default()).unwrap();
    writer.enable_field_columns(FieldOptions {
        readers: FieldReaderFactory(readers),
        budget_percent: 100,
        preferred: ["level".to_owned()].into(),
        retained: [].into(),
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
        .check(
            &tenant(),
            VerifyDepth::Rows(FieldReaderFactory(|| Box::new(LevelReader::<'-'>))),
            CODEC,
            &KeepAll::default(),
        )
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
    // Each faulty reader gets one line wrong, so the errors name rows 1 to 4 in turn. The format column
    // records the format of each line, and has no name.
    let expected = [
        r#"Field column "level""#,
        r#"Field column "level""#,
        r#"Format column """#,
        r#"Field column "extra""#,
    ];
    let message =
        |(column, row)| format!("corrupt block: columns: {column} does not match row {row} of its row group");
    assert_eq!(found, Vec::from_iter(expected.into_iter().zip(1..).map(message)));
}

#[tokio::test]
async fn unsupported_format_is_corruption_only_if_the_checksum_differs() {
    let file = bytes::Bytes::from_static(include_bytes!("../../../tests/golden/v2.parquet"));

    for is_intact in [true, false] {
        let catalog = new_catalog(Arc::new(InMemory::new()));
        let mut old = block("b");
        old.summary.file_size = file.len() as u64;
        old.summary.crc32 = Some(crc32fast::hash(&file) ^ u32::from(!is_intact));
        catalog.put_block(&tenant(), &old.path, file.clone()).await.unwrap();
        let flush = FlushCommit { blocks: vec![old], app_id: "i".into(), app_version: 1 };
        catalog.commit_flush(&tenant(), &flush).await.unwrap();

        let report = catalog.check(&tenant(), VerifyDepth::Footer, CODEC, &KeepAll::default()).await;
        if is_intact {
            let report = report.unwrap().unwrap();
            assert_eq!((report.outdated, report.corrupt.len()), (1, 0));
        } else {
            assert_eq!(report.unwrap().unwrap().corrupt.len(), 1);
        }
    }
}
