//! HTML status pages. Each is a single table, with no scripts or external resources.

use std::fmt::Write as _;

use skald_http::response::escape;
use skald_model::Timestamp;
use skald_model::time::SECOND;

use super::member::MemberStatus;

/// Opening markup and styles shared by all status pages. Leaves `<head>` open for the title.
pub(crate) const HTML_HEAD: &str = "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\
<meta name=\"viewport\" content=\"width=device-width\">\
<style>body{font:15px/1.4 system-ui,sans-serif;margin:2em;color:#222}\
table{border-collapse:collapse}th,td{padding:.3em .9em;border-bottom:1px solid #ddd;text-align:left}\
td.n{text-align:right;font-variant-numeric:tabular-nums}tr.bad td{background:#fff0ee}\
p{max-width:45em}@media(prefers-color-scheme:dark){body{background:#181818;color:#ddd}\
th,td{border-color:#444}tr.bad td{background:#3a1d1a}a{color:#8bf}}</style>";

/// Renders the ring, with a Forget button for each dead ingester that is still registered, which means that
/// it may hold unflushed entries.
pub(super) fn render_ring(rows: &[MemberStatus], now: Timestamp) -> String {
    let mut page = format!("{HTML_HEAD}<title>Skald: ring</title></head><body>\n<h1>Ingester ring</h1>\n");
    page.push_str(
        "<table><tr><th>Instance</th><th>Zone</th><th>State</th><th>Address</th><th>Last heartbeat</th>\
         <th>Tokens</th><th>Ownership</th><th></th></tr>\n",
    );
    let mut has_dead = false;
    for row in rows {
        let is_dead = !row.is_alive && row.registered_at != 0;
        has_dead |= is_dead;
        let _ = write!(
            page,
            "<tr{}><td>{}</td><td>{}</td><td>{}</td><td>{}</td><td>{}</td><td class=\"n\">{}</td>\
             <td class=\"n\">{:.1} %</td><td>",
            if row.is_alive { "" } else { " class=\"bad\"" },
            escape(&row.name),
            escape(&row.zone),
            escape(&row.state),
            escape(&row.grpc),
            format_age(row.last_heartbeat, now),
            row.tokens.len(),
            row.ownership * 100.0,
        );
        if is_dead {
            let _ = write!(
                page,
                "<form method=\"post\"><button name=\"forget\" value=\"{}\">Forget</button></form>",
                escape(&row.name)
            );
        }
        page.push_str("</td></tr>\n");
    }
    page.push_str("</table>\n");
    if has_dead {
        page.push_str(
            "<p>A dead ingester that is still registered may hold unflushed entries. Query results are complete as \
             long as the number of such ingesters is below the write quorum. An ingester is unregistered \
             automatically when it restarts and leaves the cluster or, with a replication factor above 1, when the \
             other replicas have flushed all of its entries. <b>Forget</b> unregisters it immediately, and entries \
             that only it held are lost. With a replication factor of 1, or when the number of dead ingesters \
             reaches the write quorum, this is the only way to resume queries without it.</p>\n",
        );
    }
    page.push_str("</body></html>\n");
    page
}

/// Renders the member list.
pub(crate) fn render_members(rows: &[MemberStatus], now: Timestamp) -> String {
    let mut page = format!("{HTML_HEAD}<title>Skald: members</title></head><body>\n<h1>Members</h1>\n");
    page.push_str(
        "<table><tr><th>Name</th><th>Roles</th><th>State</th><th>Zone</th><th>gRPC</th><th>HTTP</th>\
         <th>Last heartbeat</th></tr>\n",
    );
    for row in rows {
        let _ = writeln!(
            page,
            "<tr{}><td>{}</td><td>{}</td><td>{}</td><td>{}</td><td>{}</td><td>{}</td><td>{}</td></tr>",
            if row.is_alive { "" } else { " class=\"bad\"" },
            escape(&row.name),
            escape(&row.roles.join(", ")),
            escape(&row.state),
            escape(&row.zone),
            escape(&row.grpc),
            escape(&row.http),
            format_age(row.last_heartbeat, now),
        );
    }
    page.push_str("</table>\n</body></html>\n");
    page
}

/// Formats the time elapsed since `time`, such as `2 s ago`. A `time` of 0 means never.
pub(crate) fn format_age(time: Timestamp, now: Timestamp) -> String {
    match time {
        0 => "never".to_owned(),
        time => format!("{} s ago", now.saturating_sub(time).max(0) / SECOND),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_names_and_offers_forget_only_for_dead_members() {
        let dead = MemberStatus {
            name: "<b>&'\"".into(),
            state: "Unhealthy".into(),
            registered_at: 1,
            ..MemberStatus::default()
        };
        let page = render_ring(std::slice::from_ref(&dead), 5 * SECOND);
        assert!(page.contains("value=\"&lt;b&gt;&amp;&#39;&quot;\">Forget"), "{page}");
        assert!(!page.contains("<b>&"));
        let alive = MemberStatus { is_alive: true, last_heartbeat: 3 * SECOND, ..dead };
        let page = render_ring(&[alive], 5 * SECOND);
        assert!(!page.contains("Forget") && page.contains("2 s ago"), "{page}");
    }
}
