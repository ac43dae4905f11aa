//! Compactor endpoints: per-table compaction status and the list of compactors. Each tenant has one table,
//! and [`TableStatus`] documents the reported values.

use std::sync::Arc;

use axum::response::{Html, IntoResponse as _, Response};
use serde_json::{Value, json};
use skald_http::response::{escape, json_response};
use skald_model::{Timestamp, rfc3339};
use skald_rpc::Compaction;
use skald_rpc::compaction::TableStatus;

use crate::handlers::cluster::html::{HTML_HEAD, format_age};
use crate::handlers::cluster::{ClusterState, accepts_json, html, shard_json};
use crate::request::context::RequestContext;

/// State of the compaction status handler.
#[derive(Clone)]
pub(crate) struct CompactionState {
    pub(crate) compaction: Arc<dyn Compaction>,
}

/// `GET /compactor/status`: lists the tables owned by this process's compactor.
pub(crate) async fn status(state: CompactionState, request: RequestContext) -> Response {
    let rows = state.compaction.tables();
    let now = request.now;
    if !accepts_json(&request.parts.headers) {
        return Html(render_tables(&rows, now)).into_response();
    }
    let tables: Vec<Value> = rows.iter().map(table_json).collect();
    json_response(&json!({ "tables": tables, "now": rfc3339::format(now) }))
}

/// `GET /compactor/ring`: lists the compactors in the cluster.
pub(crate) async fn ring(state: ClusterState, request: RequestContext) -> Response {
    let mut rows = state.members.members();
    rows.retain(|member| member.has_role("compactor"));

    let now = request.now;
    if !accepts_json(&request.parts.headers) {
        return Html(html::render_members(&rows, now)).into_response();
    }
    let shards: Vec<Value> = rows.iter().map(shard_json).collect();
    json_response(&json!({ "shards": shards, "now": rfc3339::format(now) }))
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

fn render_tables(rows: &[TableStatus], now: Timestamp) -> String {
    let mut page = format!("{HTML_HEAD}<title>Skald: compactor</title></head><body>\n<h1>Tables</h1>\n");
    page.push_str(
        "<table><tr><th>Tenant</th><th>Blocks</th><th>Uncompacted</th><th>Stored MB</th><th>Raw MB</th><th>Rows</th>\
         <th>Oldest entry</th><th>Pending merges</th><th>Pending MB</th><th>Pending removals</th>\
         <th>Pending deletes</th><th>Last run</th><th>Last error</th></tr>\n",
    );
    page.extend(rows.iter().map(|row| render_row(row, now)));
    page.push_str(
        "</table>\n<p>Each table is owned by one compactor. See <a href=\"ring\">all compactors</a>.</p>\n\
         </body></html>\n",
    );
    page
}

fn render_row(row: &TableStatus, now: Timestamp) -> String {
    let oldest = row.oldest_entry.map(rfc3339::format).unwrap_or_default();
    let last_run = row.last_run.map(|time| format_age(time, now)).unwrap_or_default();
    let cells = [
        text_cell(&row.tenant),
        number_cell(row.blocks),
        number_cell(row.blocks_flushed),
        megabytes_cell(row.bytes),
        megabytes_cell(row.raw_bytes),
        number_cell(row.rows),
        text_cell(&oldest),
        number_cell(row.pending_merges),
        megabytes_cell(row.pending_bytes),
        number_cell(row.pending_removals),
        number_cell(row.pending_delete_requests),
        text_cell(&last_run),
        text_cell(row.last_error.as_deref().unwrap_or_default()),
    ];

    let class = if row.last_error.is_some() { " class=\"bad\"" } else { "" };
    format!("<tr{class}>{}</tr>\n", cells.concat())
}

fn text_cell(text: &str) -> String {
    format!("<td>{}</td>", escape(text))
}

fn number_cell(number: u64) -> String {
    format!("<td class=\"n\">{number}</td>")
}

fn megabytes_cell(bytes: u64) -> String {
    format!("<td class=\"n\">{:.1}</td>", bytes as f64 / 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skald_model::time::SECOND;

    #[test]
    fn renders_table_status_as_html_and_json() {
        let row = TableStatus {
            tenant: "a<b".into(),
            blocks: 7,
            oldest_entry: Some(1_000_000_000 * SECOND),
            last_error: Some("it & that".into()),
            pending_merges: 3,
            ..TableStatus::default()
        };
        let page = render_tables(std::slice::from_ref(&row), 5 * SECOND);
        for expected in
            ["a&lt;b", "<td class=\"n\">7</td>", "2001-09-09T01:46:40", "it &amp; that", "class=\"bad\""]
        {
            assert!(page.contains(expected), "{expected} in {page}");
        }
        let value = table_json(&row);
        assert_eq!((&value["tenant"], &value["pending"]["merges"]), (&json!("a<b"), &json!(3)));
        assert_eq!(value["last_run"], Value::Null);
    }
}
