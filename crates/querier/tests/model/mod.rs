//! Generators for random blocks and removal rules, and a row-by-row reference model.
#![allow(dead_code, reason = "each test binary uses a subset of this module")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use object_store::ObjectStore;
use object_store::memory::InMemory;
use prometheus::Registry;
use proptest::prelude::*;
use skald_logql::Expr;
use skald_logql::metric::{MetricQuery, PartialAggregate, QueryLimits, QueryValue, Series, Steps};
use skald_model::removal::{CutoffRule, DeleteRule, NEVER, RemovalSpec};
use skald_model::{Labels, LabelsRef, StreamId, TenantId, TimeRange};
use skald_querier::{Config, Querier};
use skald_rpc::memory::QueryMemory;
use skald_rpc::querier::BlockRef;
use skald_rpc::tasks::MetricResult;
use skald_storage::block::{BlockOptions, BlockWriter, FieldOptions, FinishedBlock};
use skald_storage::cache::CacheMetrics;
use skald_storage::table::{BlockEntry, BlockOrigin, Catalog, CatalogConfig, block_path};

pub(crate) const APPS: [&str; 3] = ["a", "b", "c"];
pub(crate) const LINES: [&str; 3] = ["plain", "with secret", r#"{"user":"eve"}"#];
/// The model's time unit: one second, in nanoseconds.
pub(crate) const STEP: i64 = 1_000_000_000;
pub(crate) const END: i64 = 100 * STEP;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Row {
    pub(crate) app: usize,
    pub(crate) time: i64,
    pub(crate) line: usize,
}

#[derive(Clone, Debug)]
pub(crate) struct Block {
    pub(crate) rows: BTreeSet<Row>,
    pub(crate) min_received: i64,
    pub(crate) delete_generation: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Rule {
    pub(crate) app: Option<usize>,
    pub(crate) line: Option<usize>,
    pub(crate) range: (i64, i64),
    pub(crate) accepted: i64,
}

#[derive(Clone, Debug)]
pub(crate) struct Rules {
    pub(crate) deletes: Vec<Rule>,
    pub(crate) app_b_cutoff: i64,
    pub(crate) cutoff: i64,
}

impl Rule {
    fn query(&self) -> String {
        let selector = self.app.map_or("{}".to_owned(), |a| format!(r#"{{app="{}"}}"#, APPS[a]));
        match self.line {
            None => selector,
            Some(0) => format!(r#"{selector} |= "plain""#),
            Some(1) => format!(r#"{selector} |~ "sec.*t""#),
            Some(_) => format!(r#"{selector} | json | user="eve""#),
        }
    }
}

impl Rules {
    pub(crate) fn spec(&self) -> Arc<RemovalSpec> {
        let deletes = self.deletes.iter().zip(1..).map(|(r, generation)| DeleteRule {
            generation,
            accepted: r.accepted,
            range: TimeRange::new(r.range.0 * STEP, r.range.1 * STEP),
            query: r.query().into(),
        });
        let time = |t| if t == 0 { NEVER } else { t * STEP };
        Arc::new(RemovalSpec {
            generation: self.deletes.len() as u64,
            deletes: deletes.collect(),
            cutoffs: vec![CutoffRule { selector: r#"{app="b"}"#.into(), cutoff: time(self.app_b_cutoff) }],
            cutoff: time(self.cutoff),
        })
    }

    /// Returns `true` if `row` is neither deleted nor expired.
    pub(crate) fn retains(&self, block: &Block, row: &Row) -> bool {
        let deletes_row = |(r, generation): (&Rule, u64)| {
            generation > block.delete_generation
                && block.min_received <= r.accepted
                && r.app.is_none_or(|a| a == row.app)
                && r.line.is_none_or(|l| l == row.line)
                && (r.range.0..r.range.1).contains(&row.time)
        };
        let cutoff = if row.app == 1 { self.app_b_cutoff } else { self.cutoff };
        row.time >= cutoff && !self.deletes.iter().zip(1..).any(deletes_row)
    }
}

pub(crate) fn blocks(max: usize) -> impl Strategy<Value = Vec<Block>> {
    let row = (0..3usize, 1..20i64, 0..3usize).prop_map(|(app, time, line)| Row { app, time, line });
    let block = (prop::collection::btree_set(row, 1..25), 0..6i64, 0..3u64);
    let block = block.prop_map(|(rows, min_received, delete_generation)| Block {
        rows,
        min_received,
        delete_generation,
    });
    prop::collection::vec(block, 1..=max)
}

pub(crate) fn rules() -> impl Strategy<Value = Rules> {
    let rule = (prop::option::of(0..3usize), prop::option::of(0..3usize), (0..20i64, 1..20i64), 0..6i64);
    let rule = rule.prop_map(|(app, line, (start, length), accepted)| Rule {
        app,
        line,
        range: (start, start + length),
        accepted,
    });
    let cutoff = || prop_oneof![Just(0i64), 0..20i64];
    (prop::collection::vec(rule, 0..3), cutoff(), cutoff())
        .prop_map(|(deletes, app_b_cutoff, cutoff)| Rules { deletes, app_b_cutoff, cutoff })
}

pub(crate) fn tenant() -> TenantId {
    TenantId::new("t").unwrap()
}

pub(crate) fn labels(app: usize) -> Labels {
    Labels::from_pairs([("app", APPS[app])])
}

pub(crate) fn id(app: usize) -> StreamId {
    StreamId::new(&tenant(), labels(app).as_ref())
}

/// Writes `blocks` and returns a querier over them, their references and their table entries.
pub(crate) async fn querier(config: &Config, blocks: &[Block]) -> (Querier, Vec<BlockRef>, Vec<BlockEntry>) {
    let write = |(index, block): (usize, &Block)| {
        let options = BlockOptions { page_rows: 4, ..BlockOptions::default() };
        let mut writer = BlockWriter::with_output(Vec::new(), &options).unwrap();
        writer.enable_count_index();
        if index % 2 == 1 {
            writer.enable_field_columns(field_options(5));
        }
        for app in 0..APPS.len() {
            let app_rows: Vec<_> = block.rows.iter().filter(|r| r.app == app).collect();
            if app_rows.is_empty() {
                continue;
            }
            writer.begin_stream(&labels(app), id(app)).unwrap();
            for row in app_rows {
                writer.add_row(row.time * STEP, LINES[row.line].as_bytes(), LabelsRef::EMPTY).unwrap();
            }
        }
        let origin = BlockOrigin {
            min_received: block.min_received,
            delete_generation: block.delete_generation,
            ..BlockOrigin::default()
        };
        (writer.finish().unwrap(), origin)
    };
    querier_from_written(config, blocks.iter().enumerate().map(write).collect()).await
}

/// Returns options that limit field columns to `percent` of the compressed line size.
pub(crate) fn field_options(percent: u8) -> FieldOptions {
    FieldOptions {
        readers: skald_logql::field_readers(),
        budget_percent: percent,
        preferred: [].into(),
        queried: [].into(),
        excluded: [].into(),
    }
}

/// Like [`querier`], for blocks that are already encoded.
pub(crate) async fn querier_from_written(
    config: &Config,
    blocks: Vec<(FinishedBlock<Vec<u8>>, BlockOrigin)>,
) -> (Querier, Vec<BlockRef>, Vec<BlockEntry>) {
    let store: Arc<dyn ObjectStore> = Arc::new(InMemory::new());
    let registry = Registry::new();
    let catalog = Arc::new(Catalog::new(&CatalogConfig::default(), store, "", &registry).unwrap());
    let (mut refs, mut entries) = (Vec::new(), Vec::new());
    for (index, (finished, origin)) in blocks.into_iter().enumerate() {
        let path = block_path(0, &index.to_string());
        catalog.put_block(&tenant(), &path, finished.output.into()).await.unwrap();
        let (min_received, delete_generation) = (origin.min_received, origin.delete_generation);
        let summary = finished.summary.clone();
        entries.push(BlockEntry { path: path.clone(), date: 0, summary, origin });
        refs.push(BlockRef {
            path: path.into(),
            size: finished.summary.file_size,
            tail_offset: finished.summary.tail_offset,
            count_index_bytes: finished.summary.count_index_bytes,
            id_filter_header_bytes: finished.summary.id_filter_header_bytes,
            id_filter_slices_bytes: finished.summary.id_filter_slices_bytes,
            min_received,
            delete_generation,
            min_ts: finished.summary.min_ts,
            max_ts: finished.summary.max_ts,
        });
    }
    let caches = CacheMetrics::new(&registry).unwrap();
    let memory = QueryMemory::default();
    (Querier::new(config, memory, catalog, &caches, &registry).unwrap(), refs, entries)
}

/// The sample values of a result, keyed by app and timestamp in seconds.
pub(crate) type Samples = BTreeMap<(String, i64), f64>;

/// Evaluates the result of a metric task as a query frontend does.
pub(crate) fn evaluate(query: &str, steps: Steps, result: &MetricResult) -> Samples {
    let Expr::Metric(expr) = skald_logql::parse(query).unwrap() else { panic!("{query}") };
    let query = MetricQuery::compile(&expr).unwrap();
    let partials = MetricResult::unpack(&result.partials).unwrap();
    assert_eq!(partials.len(), query.leaves().len());
    let partials = query.leaves().iter().zip(partials).map(|(leaf, partial)| match partial {
        [] => leaf.empty_aggregate(),
        partial => PartialAggregate::decode(partial).unwrap(),
    });
    let app = |labels: &Labels| labels.get("app").unwrap().to_owned();
    let limits = QueryLimits { max_series: 0 };
    match query.evaluate(&partials.collect::<Vec<_>>(), steps, limits).unwrap() {
        QueryValue::Vector(all) => {
            all.into_iter().map(|s| ((app(&s.labels), s.timestamp / STEP), s.value)).collect()
        }
        QueryValue::Matrix(all) => {
            let points = |s: Series| {
                let app = app(&s.labels);
                s.points.into_iter().map(move |(t, value)| ((app.clone(), t / STEP), value))
            };
            all.into_iter().flat_map(points).collect()
        }
        QueryValue::Scalar(..) => panic!("expected series, got a scalar"),
    }
}
