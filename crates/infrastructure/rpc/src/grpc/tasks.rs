//! Protobuf conversions for query tasks and their inputs.
//!
//! Queriers and ingesters share the `LogTask` and `MetricTask` messages. Some fields apply to only one: a
//! querier reads the blocks in a list of [`BlockRef`]s, and an ingester reads the entries that are not in the
//! table at `version`, up to the WAL position `read_lsn` (see [`MemorySource`]).

use std::sync::Arc;

use skald_model::label_text::parse_printed_selector;
use skald_model::{Error, Result, Selector, TenantId, TimeRange};

use super::convert::{
    decode_entry_keys, direction_from_proto, direction_to_proto, encode_entry_keys, ids_from_proto,
    ids_to_proto, range_from_proto, range_to_proto,
};
use super::proto;
use super::removals::{removals_from_proto, removals_to_proto};
use super::summary::{spec_from_proto, spec_to_proto};
use crate::ingester::MemorySource;
use crate::querier::BlockRef;
use crate::tasks::{EntryKeysTask, FindEntriesTask, LogTask, MetricTask, StreamsTask, SummaryTask};

/// A task, and the blocks that a querier runs it on.
pub(super) struct QuerierTask<T> {
    pub(super) task: T,
    pub(super) blocks: Vec<BlockRef>,
}

/// A task, and the table version whose entries an ingester skips.
pub(super) struct IngesterTask<T> {
    pub(super) task: T,
    pub(super) version: i64,
}

pub(super) fn blocks_to_proto(blocks: Vec<BlockRef>) -> Vec<proto::BlockRef> {
    let encode = |block: BlockRef| proto::BlockRef {
        path: block.path.to_string(),
        size: block.size,
        footer_offset: block.tail_offset,
        min_received: block.min_received,
        max_received: block.max_received,
        delete_generation: block.delete_generation,
        min_ts: block.min_ts,
        max_ts: block.max_ts,
        sections: block.sections.to_string(),
        run: block.sorted_run,
        part: block.part,
        sequence: block.sequence,
    };
    blocks.into_iter().map(encode).collect()
}

pub(super) fn blocks_from_proto(blocks: &[proto::BlockRef]) -> Vec<BlockRef> {
    let decode = |block: &proto::BlockRef| BlockRef {
        path: block.path.as_str().into(),
        size: block.size,
        tail_offset: block.footer_offset,
        sections: block.sections.as_str().into(),
        sorted_run: block.run,
        part: block.part,
        sequence: block.sequence,
        min_received: block.min_received,
        max_received: block.max_received,
        delete_generation: block.delete_generation,
        min_ts: block.min_ts,
        max_ts: block.max_ts,
    };
    blocks.iter().map(decode).collect()
}

/// Leaves `version`, `skip` and `blocks` unset; the caller fills in those that its service reads.
pub(super) fn log_task_to_proto(task: LogTask) -> proto::LogTask {
    let LogTask { tenant, query, range, direction, limit, max_bytes, removals } = task;
    proto::LogTask {
        tenant: tenant.as_str().to_owned(),
        query: query.to_string(),
        range: range_to_proto(range),
        direction: direction_to_proto(direction),
        limit: limit as u64,
        max_bytes,
        removals: removals_to_proto(removals),
        ..Default::default()
    }
}

pub(super) fn log_task_from_proto(task: proto::LogTask) -> Result<LogTask> {
    Ok(LogTask {
        tenant: TenantId::new(&task.tenant)?,
        direction: direction_from_proto(task.direction()),
        query: Arc::from(task.query),
        range: range_from_proto(task.range)?,
        limit: task.limit as usize,
        max_bytes: task.max_bytes,
        removals: removals_from_proto(task.removals)?,
    })
}

pub(super) fn ingester_metric_task_to_proto(task: MetricTask, source: MemorySource) -> proto::MetricTask {
    let MemorySource { version, read_lsn, range, skip, exclude } = source;
    let skip = ids_to_proto(skip.iter());
    let exclude = encode_entry_keys(exclude.iter());
    proto::MetricTask {
        version,
        read_lsn,
        range: range_to_proto(range),
        skip,
        exclude,
        ..metric_task_to_proto(task)
    }
}

/// Leaves the ingester's fields at their defaults.
pub(super) fn metric_task_to_proto(task: MetricTask) -> proto::MetricTask {
    let MetricTask { tenant, query, summary, start, end, step, max_bytes, removals } = task;
    proto::MetricTask {
        summary_interval: summary.as_ref().map_or(0, |summary| summary.interval),
        summary: summary.map(|summary| spec_to_proto(summary.spec)),
        tenant: tenant.as_str().to_owned(),
        query: query.to_string(),
        start,
        end,
        step,
        max_bytes,
        removals: removals_to_proto(removals),
        ..Default::default()
    }
}

pub(super) fn metric_task_from_proto(task: proto::MetricTask) -> Result<MetricTask> {
    let interval = task.summary_interval;
    Ok(MetricTask {
        summary: task.summary.map(|spec| SummaryTask { spec: spec_from_proto(spec), interval }),
        tenant: TenantId::new(&task.tenant)?,
        query: Arc::from(task.query),
        start: task.start,
        end: task.end,
        step: task.step,
        max_bytes: task.max_bytes,
        removals: removals_from_proto(task.removals)?,
    })
}

pub(super) fn memory_source_from_proto(task: &proto::MetricTask) -> Result<MemorySource> {
    Ok(MemorySource {
        version: task.version,
        read_lsn: task.read_lsn,
        range: range_from_proto(task.range).unwrap_or(TimeRange::ALL),
        skip: Arc::new(ids_from_proto(&task.skip)),
        exclude: Arc::new(decode_entry_keys(&task.exclude)?),
    })
}

pub(super) fn querier_streams_to_proto(
    task: StreamsTask,
    blocks: Vec<BlockRef>,
) -> proto::BlockStreamsRequest {
    let StreamsTask { tenant, range, selectors, removals } = task;
    proto::BlockStreamsRequest {
        tenant: tenant.as_str().to_owned(),
        blocks: blocks_to_proto(blocks),
        range: range_to_proto(range),
        selectors: selectors_to_proto(&selectors),
        removals: removals_to_proto(removals),
    }
}

pub(super) fn querier_streams_from_proto(
    req: proto::BlockStreamsRequest,
) -> Result<QuerierTask<StreamsTask>> {
    let task = streams_task_from_proto(&req.tenant, req.range, &req.selectors, req.removals)?;
    Ok(QuerierTask { task, blocks: blocks_from_proto(&req.blocks) })
}

pub(super) fn ingester_streams_to_proto(task: StreamsTask, version: i64) -> proto::IngesterStreamsRequest {
    let StreamsTask { tenant, range, selectors, removals } = task;
    proto::IngesterStreamsRequest {
        tenant: tenant.as_str().to_owned(),
        version,
        digests_only: false,
        range: range_to_proto(range),
        selectors: selectors_to_proto(&selectors),
        removals: removals_to_proto(removals),
    }
}

pub(super) fn ingester_streams_from_proto(
    req: proto::IngesterStreamsRequest,
) -> Result<IngesterTask<StreamsTask>> {
    let task = streams_task_from_proto(&req.tenant, req.range, &req.selectors, req.removals)?;
    Ok(IngesterTask { task, version: req.version })
}

fn streams_task_from_proto(
    tenant: &str,
    range: Option<proto::TimeRange>,
    selectors: &[String],
    removals: Option<proto::RemovalSpec>,
) -> Result<StreamsTask> {
    Ok(StreamsTask {
        tenant: TenantId::new(tenant)?,
        range: range_from_proto(range)?,
        selectors: selectors.iter().map(|selector| parse_selector(selector)).collect::<Result<_>>()?,
        removals: removals_from_proto(removals)?,
    })
}

pub(super) fn find_entries_to_proto(
    task: FindEntriesTask,
    blocks: Vec<BlockRef>,
) -> proto::FindEntriesRequest {
    let FindEntriesTask { tenant, entries, removals } = task;
    proto::FindEntriesRequest {
        tenant: tenant.as_str().to_owned(),
        blocks: blocks_to_proto(blocks),
        entries: encode_entry_keys(entries.iter()),
        removals: removals_to_proto(removals),
    }
}

pub(super) fn find_entries_from_proto(
    req: proto::FindEntriesRequest,
) -> Result<QuerierTask<FindEntriesTask>> {
    let task = FindEntriesTask {
        tenant: TenantId::new(&req.tenant)?,
        entries: decode_entry_keys(&req.entries)?,
        removals: removals_from_proto(req.removals)?,
    };
    Ok(QuerierTask { task, blocks: blocks_from_proto(&req.blocks) })
}

pub(super) fn entry_keys_to_proto(
    task: EntryKeysTask,
    version: i64,
    read_lsn: u64,
) -> proto::EntryKeysRequest {
    let EntryKeysTask { tenant, range, streams, limit, removals } = task;
    proto::EntryKeysRequest {
        tenant: tenant.as_str().to_owned(),
        version,
        read_lsn,
        range: range_to_proto(range),
        streams: ids_to_proto(streams.iter()),
        limit: Some(limit as u64),
        removals: removals_to_proto(removals),
    }
}

pub(super) fn entry_keys_from_proto(req: proto::EntryKeysRequest) -> Result<EntryKeysTask> {
    Ok(EntryKeysTask {
        tenant: TenantId::new(&req.tenant)?,
        range: range_from_proto(req.range)?,
        streams: ids_from_proto(&req.streams),
        limit: req.limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX),
        removals: removals_from_proto(req.removals)?,
    })
}

fn selectors_to_proto(selectors: &[Selector]) -> Vec<String> {
    selectors.iter().map(Selector::to_string).collect()
}

/// Parses a selector, which is sent in its printed form.
pub(super) fn parse_selector(selector: &str) -> Result<Selector> {
    parse_printed_selector(selector).map_err(|e| Error::invalid(format!("invalid selector {selector}: {e}")))
}
