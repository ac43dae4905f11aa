//! Tests of writing and searching day indexes. `skald-sim` compares the results of queries.

use std::sync::Arc;
use std::time::Duration;

use object_store::ObjectStoreExt as _;
use object_store::memory::InMemory;
use prometheus::Registry;
use skald_model::time::SECOND;
use skald_model::{Labels, LabelsRef, RequiredValue, StreamId, TenantId};
use xxhash_rust::xxh3::xxh3_128;

use super::*;
use crate::block::{BlockOptions, BlockWriter};
use crate::table::{BlockOrigin, Catalog, CatalogConfig, Error, block_path};

const WORDS: [&str; 4] = ["Apricot", "Blueberry", "Cherry", "Durian"];
const OPTIONS: IndexOptions =
    IndexOptions { memory_bytes: 32 << 20, id_filter_percent: DEFAULT_ID_FILTER_PERCENT };

struct Fixture {
    catalog: Catalog,
    tenant: TenantId,
    blocks: Vec<Arc<BlockEntry>>,
}

fn trace_id(block: usize, row: usize) -> String {
    format!("{:032x}", xxh3_128(format!("{block} {row}").as_bytes()))
}

fn line(block: usize, row: usize) -> String {
    let noise = xxh3_128(trace_id(block, row).as_bytes()).to_le_bytes();
    format!(
        "{} trace={} from 10.0.{block}.{} in exp_{block}7 {noise:?} {noise:x?}",
        WORDS[block],
        trace_id(block, row),
        row % 9
    )
}

fn keys(text: &str) -> LineIndexKeys {
    LineIndexKeys::for_value(&RequiredValue::new(
        skald_model::ValuePlace::Anywhere,
        &text.to_ascii_lowercase(),
    ))
}

impl Fixture {
    /// Writes one block per element of `rows`, each with line indexes in several parts.
    async fn new(rows: &[usize]) -> Self {
        Self::with_lines(rows, line).await
    }

    async fn with_lines(rows: &[usize], line: impl Fn(usize, usize) -> String) -> Self {
        let catalog =
            Catalog::new(&CatalogConfig::default(), Arc::new(InMemory::new()), "", &Registry::new()).unwrap();
        let tenant = TenantId::new("t").unwrap();
        let labels = Labels::from_pairs([("app", "a")]);
        let options = BlockOptions { row_group_rows: 500, index_part_bytes: 0, ..BlockOptions::default() };

        let mut blocks = Vec::new();
        for (block, rows) in rows.iter().enumerate() {
            let mut writer = BlockWriter::new(&options).unwrap();
            writer.begin_stream(&labels, StreamId(1)).unwrap();
            for row in 0..*rows {
                writer
                    .add_row(
                        (1000 * block + row) as i64 * SECOND,
                        line(block, row).as_bytes(),
                        LabelsRef::EMPTY,
                    )
                    .unwrap();
            }
            let finished = writer.finish().unwrap();
            let path = block_path(0, &block.to_string());
            catalog.put_block(&tenant, &path, finished.output.into()).await.unwrap();
            blocks.push(Arc::new(BlockEntry {
                path,
                date: 0,
                summary: finished.summary,
                origin: BlockOrigin::default(),
            }));
        }
        Self { catalog, tenant, blocks }
    }

    fn indexes(&self) -> DayIndexes<'_> {
        DayIndexes::new(&self.catalog, &self.tenant)
    }

    async fn write(
        &self,
        blocks: Range<usize>,
        previous: &[Arc<DayIndex>],
        memory_bytes: u64,
    ) -> Arc<DayIndex> {
        self.write_with(blocks, previous, IndexOptions { memory_bytes, ..OPTIONS }).await
    }

    async fn write_with(
        &self,
        blocks: Range<usize>,
        previous: &[Arc<DayIndex>],
        options: IndexOptions,
    ) -> Arc<DayIndex> {
        let indexes = self.indexes();
        let name = indexes.write(0, &self.blocks[blocks], previous, options, 0).await.unwrap();
        let opened = indexes.open_day(&indexes.list(Duration::MAX).await.unwrap(), 0).await.unwrap();
        opened.into_iter().flatten().find(|index| index.name == name).unwrap()
    }

    async fn file(&self, index: &DayIndex) -> bytes::Bytes {
        self.catalog.store().get(&self.indexes().path(index.name)).await.unwrap().bytes().await.unwrap()
    }

    async fn search(&self, index: &DayIndex, text: &str) -> Vec<usize> {
        let fetched = self.indexes().fetch(index, index.search_ranges(&keys(text))).await.unwrap();
        let found = index.search(&keys(text), &fetched).unwrap();
        (0..index.block_count()).filter(|block| found.contains(*block)).collect()
    }
}

#[tokio::test]
async fn finds_every_substring_of_a_line_with_any_memory() {
    let fixture = Fixture::new(&[20, 1200, 20]).await;
    let line = line(1, 1100);
    for memory_bytes in [0, 32 << 20] {
        let index = fixture.write(0..3, &[], memory_bytes).await;
        for end in 1..75 {
            for start in 0..end {
                assert!(
                    fixture.search(&index, &line[start..end]).await.contains(&1),
                    "{}",
                    &line[start..end]
                );
            }
        }
    }
}

#[tokio::test]
async fn prunes_blocks_by_terms_and_ids() {
    let fixture = Fixture::new(&[900, 900, 900]).await;
    let index = fixture.write(0..3, &[], 32 << 20).await;
    for text in ["Cherry", "10.0.2.3", "exp_27", &trace_id(2, 700)] {
        assert_eq!(fixture.search(&index, text).await, [2], "{text}");
    }

    let mut false_positives = 0;
    for row in 0..2000 {
        false_positives += fixture.search(&index, &trace_id(9, row)).await.len();
    }
    assert!(false_positives <= 12, "{false_positives} of 6,000");
}

#[tokio::test]
async fn larger_budget_prunes_blocks_with_a_hash_in_every_line() {
    let line = |block, row| format!("{} {}{}", trace_id(block, row), trace_id(5, row), trace_id(6, row));
    let fixture = Fixture::with_lines(&[4000], line).await;

    for (id_filter_percent, expected) in [(DEFAULT_ID_FILTER_PERCENT, 50..=500), (25.0, 0..=5)] {
        let index = fixture.write_with(0..1, &[], IndexOptions { id_filter_percent, ..OPTIONS }).await;
        let mut false_positives = 0;
        for row in 0..500 {
            false_positives += fixture.search(&index, &trace_id(9, row)).await.len();
        }
        assert!(expected.contains(&false_positives), "{false_positives} of 500 with {id_filter_percent}%");
    }
}

#[tokio::test]
async fn blob_is_searchable_and_does_not_prevent_pruning() {
    let blob: String = (0..150).map(|row| trace_id(8, row)).collect();
    let fixture =
        Fixture::with_lines(&[4000], |block, row| if row == 7 { blob.clone() } else { line(block, row) })
            .await;
    let index = fixture.write(0..1, &[], 32 << 20).await;

    for start in (0..blob.len() - 50).step_by(13) {
        let text = &blob[start..][..8 + start % 41];
        assert_eq!(fixture.search(&index, text).await, [0], "{text}");
    }

    let mut false_positives = 0;
    for row in 0..2000 {
        false_positives += fixture.search(&index, &trace_id(9, row)).await.len();
    }
    assert!(false_positives <= 20, "{false_positives} of 2,000");
}

#[tokio::test]
async fn copied_filters_equal_scanned_ones() {
    let fixture = Fixture::new(&[900, 20, 2000, 900]).await;
    let previous = [fixture.write(0..2, &[], 32 << 20).await, fixture.write(3..4, &[], 32 << 20).await];
    let merged = fixture.write(1..4, &previous, 32 << 20).await;
    let scanned = fixture.write(1..4, &[], 32 << 20).await;

    assert_eq!(merged.ids.matrices.len(), 2);
    let body = merged.name.header_bytes as usize..;
    assert_eq!(fixture.file(&merged).await.slice(body.clone()), fixture.file(&scanned).await.slice(body));
    assert_eq!([0, 1, 2].map(|block| merged.is_disjoint(block)), [true, false, false]);
}

#[tokio::test]
async fn detects_any_corrupt_byte() {
    let fixture = Fixture::new(&[5, 5, 5]).await;
    let index = fixture.write(0..3, &[], 32 << 20).await;
    let intact = fixture.file(&index).await;
    let read_all = |file: Vec<u8>| {
        let index = DayIndex::decode(index.name, &file[..index.name.header_bytes as usize])?;
        let fetched = FetchedBytes::from_file(file.into());
        index.streams(&fetched)?;
        index.counts(&fetched)?;
        index.search(&keys(&line(0, 0)), &fetched)
    };

    read_all(intact.to_vec()).unwrap();
    for position in 0..intact.len() {
        let mut file = intact.to_vec();
        file[position] ^= 1;
        assert!(read_all(file).is_err(), "byte {position}");
    }
}

#[tokio::test]
async fn deletes_corrupt_index_instead_of_copying_it() {
    let fixture = Fixture::new(&[5, 5, 5]).await;
    let indexes = fixture.indexes();
    let index = fixture.write(0..2, &[], 32 << 20).await;
    let mut file = fixture.file(&index).await.to_vec();
    file[index.ids.end() as usize - 10] ^= 1;
    fixture.catalog.store().put(&indexes.path(index.name), file.into()).await.unwrap();

    let error = indexes.write(0, &fixture.blocks, &[index], OPTIONS, 0).await.unwrap_err();
    assert!(matches!(error, Error::Conflict { .. }), "{error}");
    assert_eq!(indexes.list(Duration::MAX).await.unwrap().names().count(), 0);
}
