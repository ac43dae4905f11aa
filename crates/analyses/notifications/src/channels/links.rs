//! Links to the web UI, and to the pages of a run in other tools.

use skald_ingestion_rules::credentials;
use skald_model::TenantId;
use url::{Host, Url, form_urlencoded};

/// The tools whose page of a run a message links to, each with the annotation that holds the address.
pub(crate) const TOOLS: [(&str, &str); 2] = [("Airflow", "airflow_url"), ("MLflow", "mlflow_url")];
const MAX_TOOL_LINK_BYTES: usize = 500;

/// Where the web UI is.
#[derive(Clone, Debug, Default)]
pub struct WebUi {
    /// The URL of its start page.
    pub url: String,
    /// Whether the server has several tenants, so that a link must name one.
    pub is_multi_tenant: bool,
}

impl WebUi {
    /// Returns `true` if its address is known only on its own machine or in its cluster, as is the name of a pod or a container.
    pub(crate) fn is_internal(&self) -> bool {
        Url::parse(&self.url).is_ok_and(|url| match url.host() {
            Some(Host::Domain(name)) => {
                !name.contains('.') || name.ends_with(".svc") || name.contains(".svc.")
            }
            Some(Host::Ipv4(address)) => address.is_loopback(),
            Some(Host::Ipv6(address)) => address.is_loopback(),
            None => false,
        })
    }

    /// Returns the URL of `view`, which holds URL parameters. An empty one is the Alerts page.
    ///
    /// The parameters are encoded anew, so whatever log text has got into them, the link leads to the web UI. Its credentials
    /// are masked.
    pub(crate) fn link(&self, tenant: &TenantId, view: &str) -> String {
        let mut query = form_urlencoded::Serializer::new(String::new());
        if self.is_multi_tenant {
            query.append_pair("tenant", tenant.as_str());
        }

        let view = if view.is_empty() { "tab=alerts" } else { view };
        for (name, value) in form_urlencoded::parse(view.as_bytes()).filter(|(name, _)| name != "tenant") {
            query.append_pair(&name, &credentials::mask(&value));
        }
        // An asterisk is markup in Slack.
        format!("{}/?{}", self.url.trim_end_matches('/'), query.finish().replace('*', "%2A"))
    }
}

/// Parses an address that may come from a line. Returns `None` unless it is a web page without credentials and markup.
pub(super) fn plain_web_page(address: &str) -> Option<Url> {
    let url = Url::parse(address).ok().filter(|url| matches!(url.scheme(), "http" | "https"))?;
    let is_plain = url.as_str().chars().all(|c| c.is_ascii_alphanumeric() || "-._~:/?#=&%+".contains(c));
    (is_plain && url.as_str().len() <= MAX_TOOL_LINK_BYTES).then_some(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_only_to_plain_web_pages() {
        assert!(
            plain_web_page("http://airflow:8080/dags/etl/runs/manual__2027-01-04T05%3A03%2B00").is_some()
        );
        for address in ["javascript:alert", "http://skald@evil", "http://a/|b", "http://a/)[b](c"] {
            assert_eq!(plain_web_page(address), None, "{address}");
        }
    }

    #[test]
    fn knows_the_addresses_that_do_not_open_from_elsewhere() {
        let is_internal =
            |host| WebUi { url: format!("http://{host}:3100"), ..WebUi::default() }.is_internal();
        assert_eq!(
            ["127.0.0.1", "[::1]", "loki-0", "loki.logging.svc.cluster.local"].map(is_internal),
            [true; 4]
        );
        assert_eq!(["skald.example.com", "192.168.1.4"].map(is_internal), [false; 2]);
    }
}
