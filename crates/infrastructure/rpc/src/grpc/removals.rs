//! Protobuf conversions for the delete and retention rules that a query applies, together called
//! removals. [`RemovalSpec`] documents the fields.

use std::sync::Arc;

use skald_model::removal::{CutoffRule, DeleteRule, RemovalSpec};
use skald_model::{Error, Result};

use super::convert::{range_from_proto, range_to_proto};
use super::proto;

pub(super) fn removals_to_proto(removals: Option<Arc<RemovalSpec>>) -> Option<proto::RemovalSpec> {
    let spec = removals?;
    let RemovalSpec { generation, deletes, cutoffs, cutoff: default_cutoff } = &*spec;
    Some(proto::RemovalSpec {
        generation: *generation,
        deletes: deletes.iter().map(delete_to_proto).collect(),
        cutoffs: cutoffs.iter().map(cutoff_to_proto).collect(),
        cutoff: *default_cutoff,
    })
}

pub(super) fn removals_from_proto(removals: Option<proto::RemovalSpec>) -> Result<Option<Arc<RemovalSpec>>> {
    let Some(proto::RemovalSpec { generation, deletes, cutoffs, cutoff }) = removals else { return Ok(None) };
    let deletes = deletes.into_iter().map(delete_from_proto).collect::<Result<_>>()?;
    let cutoffs = cutoffs.into_iter().map(cutoff_from_proto).collect();
    Ok(Some(Arc::new(RemovalSpec { generation, deletes, cutoffs, cutoff })))
}

fn delete_to_proto(rule: &DeleteRule) -> proto::DeleteRule {
    let DeleteRule { generation, accepted, range, query } = rule;
    proto::DeleteRule {
        generation: *generation,
        accepted: *accepted,
        range: range_to_proto(*range),
        query: query.to_string(),
    }
}

fn delete_from_proto(rule: proto::DeleteRule) -> Result<DeleteRule> {
    let proto::DeleteRule { generation, accepted, range, query } = rule;
    if range.is_none() {
        return Err(Error::invalid("delete rule is missing the time range"));
    }
    Ok(DeleteRule { generation, accepted, range: range_from_proto(range)?, query: query.into() })
}

fn cutoff_to_proto(rule: &CutoffRule) -> proto::CutoffRule {
    let CutoffRule { selector, cutoff } = rule;
    proto::CutoffRule { selector: selector.to_string(), cutoff: *cutoff }
}

fn cutoff_from_proto(rule: proto::CutoffRule) -> CutoffRule {
    let proto::CutoffRule { selector, cutoff } = rule;
    CutoffRule { selector: selector.into(), cutoff }
}
