//! Protobuf conversions for volumes, detected fields and field columns
//! (see [`FieldColumnStats`]). A volume is the amount of log data per group of streams and time step, as in
//! Loki's `index/volume`.

use std::collections::HashSet;

use skald_model::{Error, GroupVolume, Result, StepVolume, StreamId, VolumeGroups, VolumeSpec};

use super::convert::{self, Scope, decode_labels, encode_labels, scope_from_proto, scope_to_proto};
use super::proto;
use super::tasks::{self, IngesterTask, QuerierTask};
use crate::frontend::{DetectedField, DetectedFieldsQuery, VolumeQuery};
use crate::querier::BlockRef;
use crate::tasks::{FieldColumnStats, VolumesTask};

pub(super) fn ingester_volumes_to_proto(
    task: VolumesTask,
    version: i64,
    skip: &HashSet<StreamId>,
) -> proto::IngesterVolumesRequest {
    let VolumesTask { streams, spec } = task;
    let streams = Some(tasks::ingester_streams_to_proto(streams, version));
    let skip = convert::ids_to_proto(skip.iter());
    proto::IngesterVolumesRequest { streams, spec: Some(spec_to_proto(spec)), skip }
}

pub(super) fn ingester_volumes_from_proto(
    request: proto::IngesterVolumesRequest,
) -> Result<IngesterTask<VolumesTask>> {
    let IngesterTask { task: streams, version } =
        tasks::ingester_streams_from_proto(request.streams.ok_or_else(missing_field)?)?;
    Ok(IngesterTask { task: VolumesTask { streams, spec: spec_from_proto(request.spec)? }, version })
}

pub(super) fn querier_volumes_to_proto(
    task: VolumesTask,
    blocks: Vec<BlockRef>,
) -> proto::BlockVolumesRequest {
    let VolumesTask { streams, spec } = task;
    let streams = Some(tasks::querier_streams_to_proto(streams, blocks));
    proto::BlockVolumesRequest { streams, spec: Some(spec_to_proto(spec)) }
}

pub(super) fn querier_volumes_from_proto(
    request: proto::BlockVolumesRequest,
) -> Result<QuerierTask<VolumesTask>> {
    let QuerierTask { task: streams, blocks } =
        tasks::querier_streams_from_proto(request.streams.ok_or_else(missing_field)?)?;
    Ok(QuerierTask { task: VolumesTask { streams, spec: spec_from_proto(request.spec)? }, blocks })
}

fn missing_field() -> Error {
    Error::invalid("volumes request is missing the streams or the spec")
}

fn spec_to_proto(spec: VolumeSpec) -> proto::VolumeSpec {
    let VolumeSpec { step, origin, groups, round_to_kib, stored } = spec;
    let (grouping, names) = match groups {
        VolumeGroups::Streams => (proto::VolumeGrouping::Streams, Vec::new()),
        VolumeGroups::Labels(names) => (proto::VolumeGrouping::Labels, names),
        VolumeGroups::Names(names) => (proto::VolumeGrouping::Names, names),
    };
    proto::VolumeSpec { step, origin, grouping: grouping.into(), names, whole_kib: round_to_kib, stored }
}

fn spec_from_proto(spec: Option<proto::VolumeSpec>) -> Result<VolumeSpec> {
    let spec = spec.ok_or_else(missing_field)?;
    let groups = match spec.grouping() {
        proto::VolumeGrouping::Streams => VolumeGroups::Streams,
        proto::VolumeGrouping::Labels => VolumeGroups::Labels(spec.names),
        proto::VolumeGrouping::Names => VolumeGroups::Names(spec.names),
    };
    Ok(VolumeSpec {
        step: spec.step,
        origin: spec.origin,
        groups,
        round_to_kib: spec.whole_kib,
        stored: spec.stored,
    })
}

pub(super) fn group_to_proto(group: &GroupVolume) -> proto::GroupVolume {
    let GroupVolume { labels, steps } = group;
    proto::GroupVolume {
        labels: encode_labels(labels),
        step_deltas: convert::encode_deltas(steps.iter().map(|s| s.step)),
        chunks: steps.iter().map(|s| s.chunks).collect(),
        entries: steps.iter().map(|s| s.entries).collect(),
        bytes: steps.iter().map(|s| s.bytes).collect(),
        stored_bytes: steps.iter().map(|s| s.stored_bytes).collect(),
        estimated_bytes: steps.iter().map(|s| s.estimated_bytes).collect(),
    }
}

pub(super) fn group_from_proto(group: &proto::GroupVolume) -> Result<GroupVolume> {
    let proto::GroupVolume { labels, step_deltas, chunks, entries, bytes, stored_bytes, estimated_bytes } =
        group;
    let lengths = [chunks.len(), entries.len(), bytes.len(), stored_bytes.len(), estimated_bytes.len()];
    if lengths != [step_deltas.len(); 5] {
        return Err(Error::internal("peer sent a volume with mismatched column lengths"));
    }

    let steps = convert::decode_deltas(step_deltas).enumerate().map(|(i, step)| StepVolume {
        step,
        chunks: chunks[i],
        entries: entries[i],
        bytes: bytes[i],
        stored_bytes: stored_bytes[i],
        estimated_bytes: estimated_bytes[i],
    });
    Ok(GroupVolume { steps: steps.collect(), labels: decode_labels(labels)? })
}

pub(super) fn volume_query_to_proto(query: VolumeQuery) -> proto::VolumeRequest {
    let VolumeQuery { tenant, policy, query, start, end, step, limit, target_labels, by_name, requester } =
        query;
    let requester = Some(convert::requester_to_proto(requester));
    let tenant = scope_to_proto(&tenant, &policy);
    let limit = limit as u64;
    proto::VolumeRequest { tenant, query, start, end, step, limit, target_labels, by_name, requester }
}

pub(super) fn volume_query_from_proto(query: proto::VolumeRequest) -> Result<VolumeQuery> {
    let proto::VolumeRequest {
        tenant: id,
        query,
        start,
        end,
        step,
        limit,
        target_labels,
        by_name,
        requester,
    } = query;
    let requester = convert::requester_from_proto(requester);
    let Scope { tenant, policy } = scope_from_proto(&id)?;
    let limit = limit as usize;
    Ok(VolumeQuery { tenant, policy, query, start, end, step, limit, target_labels, by_name, requester })
}

pub(super) fn fields_query_to_proto(query: DetectedFieldsQuery, name: &str) -> proto::DetectedFieldsRequest {
    let DetectedFieldsQuery { tenant, policy, query, start, end, line_limit, limit } = query;
    proto::DetectedFieldsRequest {
        tenant: scope_to_proto(&tenant, &policy),
        query,
        start,
        end,
        line_limit: line_limit as u64,
        limit: limit as u64,
        name: name.to_owned(),
    }
}

pub(super) fn fields_query_from_proto(query: proto::DetectedFieldsRequest) -> Result<DetectedFieldsQuery> {
    let proto::DetectedFieldsRequest { tenant: id, query, start, end, line_limit, limit, name: _ } = query;
    let Scope { tenant, policy } = scope_from_proto(&id)?;
    let line_limit = line_limit as usize;
    let limit = limit as usize;
    Ok(DetectedFieldsQuery { tenant, policy, query, start, end, line_limit, limit })
}

pub(super) fn field_to_proto(field: DetectedField) -> proto::DetectedField {
    let DetectedField { name, kind, cardinality, parsers, json_path } = field;
    proto::DetectedField { name, kind, cardinality, parsers, json_path }
}

pub(super) fn field_from_proto(field: proto::DetectedField) -> DetectedField {
    let proto::DetectedField { name, kind, cardinality, parsers, json_path } = field;
    DetectedField { name, kind, cardinality, parsers, json_path }
}

pub(super) fn columns_to_proto(columns: FieldColumnStats) -> proto::FieldColumns {
    proto::FieldColumns { entries: columns.entries, fields: columns.fields.into_iter().collect() }
}

pub(super) fn columns_from_proto(columns: proto::FieldColumns) -> FieldColumnStats {
    FieldColumnStats { entries: columns.entries, fields: columns.fields.into_iter().collect() }
}
