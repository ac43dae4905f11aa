//! Checks of tables whose blocks do not have what they should.

use skald_model::{FieldReader, FieldReaders, Labels, LabelsRef, LineForm, StreamId};

use super::*;
use crate::block::{BlockOptions, BlockWriter, FieldOptions};

/// Finds the only field of a line, `level`, and makes a mistake at lines whose level begins with `MISTAKE`.
struct Levels<const MISTAKE: char>;

impl<const MISTAKE: char> FieldReader for Levels<MISTAKE> {
    fn read(&mut self, line: &[u8], each: &mut dyn FnMut(&str, Option<&str>) -> bool) -> LineForm {
        let line = std::str::from_utf8(line).unwrap();
        let mut each = |name, value| _ = each(name, value);
        match line.strip_prefix("level=") {
            Some(level) if !level.starts_with(MISTAKE) => each("level", Some(level)),
            Some(_) if MISTAKE == 'v' => each("level", Some("another")),
            Some(_) if MISTAKE == 'n' => each("name", Some("another")),
            Some(level) if MISTAKE == 'e' => {
                each("level", Some(level));
                each("extra", Some("1"));
            }
            Some(_) if MISTAKE == 'f' => return LineForm::Unknown,
            _ => {}
        }
        LineForm::Logfmt
    }
}

/// Returns the faults of a table with a block whose fields were found by these readers.
async fn faults(readers: fn() -> Box<dyn FieldReader>) -> Vec<String> {
    let catalog = catalog_on(Arc::new(InMemory::new()));
    let mut writer = BlockWriter::new(&BlockOptions::default()).unwrap();
    writer.find_fields(FieldOptions {
        readers: FieldReaders(readers),
        percent: 100,
        first: ["level".to_owned()].into(),
        used: [].into(),
        never: [].into(),
    });
    writer.begin_stream(&Labels::from_pairs([("app", "a")]), StreamId(1)).unwrap();
    for (number, line) in
        ["level=info", "level=value", "level=none", "level=form", "level=extra"].into_iter().enumerate()
    {
        let time = i64::from(DATE) * DAY + number as i64;
        writer.row(time, line.as_bytes(), LabelsRef::EMPTY).unwrap();
    }
    let finished = writer.finish().unwrap();
    let new = NewBlock { summary: finished.summary.clone(), stream_ids: None, ..block("b") };
    catalog.put_block(&tenant(), &new.path, finished.output.into()).await.unwrap();
    let flush = FlushCommit { blocks: vec![new], app_id: "i".into(), app_version: 1 };
    catalog.commit_flush(&tenant(), &flush).await.unwrap();
    let report =
        catalog.check(&tenant(), Depth::Rows(FieldReaders(|| Box::new(Levels::<'-'>))), CODEC).await.unwrap();
    report.unwrap().corrupt.into_iter().map(|corrupt| corrupt.reason).collect()
}

#[tokio::test]
async fn fields_that_differ_from_their_lines_are_found() {
    assert_eq!(faults(|| Box::new(Levels::<'-'>)).await, [""; 0]);
    let mut found = Vec::new();
    for readers in [
        || -> Box<dyn FieldReader> { Box::new(Levels::<'v'>) },
        || -> Box<dyn FieldReader> { Box::new(Levels::<'n'>) },
        || -> Box<dyn FieldReader> { Box::new(Levels::<'f'>) },
        || -> Box<dyn FieldReader> { Box::new(Levels::<'e'>) },
    ] {
        found.extend(faults(readers).await);
    }
    let fault = |row: usize, what: &str| format!("the block is damaged: field index: row {row}: {what}");
    assert_eq!(
        found,
        [
            fault(1, "the field \"level\" differs from the line"),
            fault(2, "the field \"level\" differs from the line"),
            fault(3, "the form of the line is Logfmt"),
            fault(4, "the line has no field \"extra\""),
        ]
    );
}
