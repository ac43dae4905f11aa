//! HTML status pages. Each is a single table, with no scripts or external resources.

use skald_http::response::escape;
use skald_model::time::{Timestamp, TimestampExt};

use super::member::MemberStatus;

/// Opening markup and styles shared by all status pages. Leaves `<head>` open for the title.
const HTML_HEAD: &str = "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\
<meta name=\"viewport\" content=\"width=device-width\">\
<style>body{font:15px/1.4 system-ui,sans-serif;margin:2em;color:#222}\
table{border-collapse:collapse}th,td{padding:.3em .9em;border-bottom:1px solid #ddd;text-align:left}\
td.n{text-align:right;font-variant-numeric:tabular-nums}tr.bad td{background:#fff0ee}\
p{max-width:45em}@media(prefers-color-scheme:dark){body{background:#181818;color:#ddd}\
th,td{border-color:#444}tr.bad td{background:#3a1d1a}a{color:#8bf}}</style>";

/// The title of the only page that accepts the form of the Forget button.
pub(super) const RING: &str = "Ingester ring";

/// Renders a list of members. The [`RING`] has a Forget button for each dead ingester that is still registered, which means that
/// it may hold unflushed entries.
pub(crate) fn render(title: &str, rows: &[MemberStatus], now: Timestamp) -> String {
    let can_be_forgotten =
        |member: &MemberStatus| title == RING && !member.is_alive && member.is_registered();

    let mut page = format!("{HTML_HEAD}<title>Skald: {title}</title></head><body>\n<h1>{title}</h1>\n");
    page.push_str(
        "<table><tr><th>Name</th><th>Roles</th><th>State</th><th>Zone</th><th>gRPC</th><th>HTTP</th>\
         <th>Last heartbeat</th><th>Tokens</th><th>Ownership</th><th></th></tr>\n",
    );
    page.extend(rows.iter().map(|member| render_row(member, can_be_forgotten(member), now)));
    page.push_str("</table>\n");

    if rows.iter().any(can_be_forgotten) {
        page.push_str(
            "<p>A dead ingester that is still registered may hold unflushed entries. Query results are complete as \
             long as the number of such ingesters is below the write quorum. An ingester is unregistered \
             automatically when it restarts and leaves the cluster or, with a replication factor above 1, when the \
             other replicas have flushed all of its entries. <b>Forget</b> unregisters it immediately, and entries \
             that only it held are lost. If there may be any, queries of their period get a warning. With a replication factor of 1, or when the number of dead ingesters \
             reaches the write quorum, this is the only way to resume queries without it.</p>\n",
        );
    }
    page.push_str("</body></html>\n");
    page
}

fn render_row(member: &MemberStatus, can_be_forgotten: bool, now: Timestamp) -> String {
    let name = escape(&member.name);
    let button = if can_be_forgotten {
        format!("<form method=\"post\"><button name=\"forget\" value=\"{name}\">Forget</button></form>")
    } else {
        String::new()
    };

    let texts =
        [&member.name, &member.roles.join(", "), &member.state, &member.zone, &member.grpc, &member.http];
    format!(
        "<tr{}><td>{}</td><td>{}</td><td class=\"n\">{}</td><td class=\"n\">{:.1} %</td><td>{button}</td></tr>\n",
        if member.is_alive { "" } else { " class=\"bad\"" },
        texts.map(|text| escape(text)).join("</td><td>"),
        format_age(member.last_heartbeat, now),
        member.tokens.len(),
        member.ownership * 100.0,
    )
}

/// Formats the time elapsed since `time`, such as `2 s ago`. A `time` of 0 means never.
fn format_age(time: Timestamp, now: Timestamp) -> String {
    match time {
        0 => "never".to_owned(),
        time => format!("{} s ago", now.since(time).as_secs()),
    }
}

#[cfg(test)]
mod tests {
    use skald_model::time::SECOND;

    use super::*;

    #[test]
    fn escapes_names_and_offers_forget_only_for_dead_members() {
        let dead = MemberStatus {
            name: "<b>&'\"".into(),
            state: "Unhealthy".into(),
            registered_at: 1,
            ..MemberStatus::default()
        };
        let page = render(RING, std::slice::from_ref(&dead), 5 * SECOND);
        assert!(page.contains("value=\"&lt;b&gt;&amp;&#39;&quot;\">Forget"), "{page}");
        assert!(!page.contains("<b>&"));
        assert!(!render("Members", std::slice::from_ref(&dead), 0).contains("Forget"));
        let alive = MemberStatus { is_alive: true, last_heartbeat: 3 * SECOND, ..dead };
        let page = render(RING, &[alive], 5 * SECOND);
        assert!(!page.contains("Forget") && page.contains("2 s ago"), "{page}");
    }
}
