//! Compactor endpoints: per-table compaction status and the list of compactors. Each tenant has one table,
//! and [`TableStatus`] documents the reported values.

use std::sync::Arc;

use axum::response::Response;
use serde_json::{Value, json};
use skald_http::response::json_response;
use skald_model::rfc3339;
use skald_rpc::Compaction;
use skald_rpc::compaction::TableStatus;

use crate::handlers::cluster::{Members, ring_response};
use crate::request::context::RequestContext;

/// `GET /compactor/status`: lists the tables owned by this process's compactor.
pub(crate) async fn status(compaction: Arc<dyn Compaction>, request: RequestContext) -> Response {
    let tables: Vec<Value> = compaction.tables().iter().map(table_json).collect();
    json_response(&json!({ "tables": tables, "now": rfc3339::format(request.now) }))
}

/// `GET /compactor/ring`: lists the compactors in the cluster.
pub(crate) async fn ring(cluster: Arc<dyn Members>, request: RequestContext) -> Response {
    let mut rows = cluster.members();
    rows.retain(|member| member.has_role("compactor"));
    ring_response("Compactors", &rows, &request)
}

fn table_json(row: &TableStatus) -> Value {
    json!({
        "tenant": row.tenant,
        "version": row.version,
        "blocks": row.blocks,
        "blocks_flushed": row.blocks_flushed,
        "bytes": row.bytes,
        "raw_bytes": row.raw_bytes,
        "rows": row.rows,
        "oldest_entry": row.oldest_entry.map(rfc3339::format),
        "pending": {
            "merges": row.pending_merges,
            "bytes": row.pending_bytes,
            "removals": row.pending_removals,
            "delete_requests": row.pending_delete_requests,
        },
        "last_run": row.last_run.map(rfc3339::format),
        "last_error": row.last_error,
        "rewritten": { "bytes_read": row.rewritten_bytes_read, "bytes_written": row.rewritten_bytes_written },
        "rows_removed": row.rows_removed,
        "files_removed": row.files_removed,
        "files_waiting": row.files_pending_vacuum,
        "files_quarantined": row.files_quarantined,
        "files_waiting_since": row.vacuum_pending_since.map(rfc3339::format),
    })
}
