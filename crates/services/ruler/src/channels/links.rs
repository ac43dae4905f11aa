//! Links to the web UI.

use skald_model::TenantId;
use url::form_urlencoded;

/// Where the web UI is.
#[derive(Clone, Debug, Default)]
pub struct WebUi {
    /// The URL of its start page.
    pub url: String,
    /// Whether the server has several tenants, so that a link must name one.
    pub is_multi_tenant: bool,
}

impl WebUi {
    /// Returns the URL of `view`, which holds URL parameters. An empty one is the Alerts page.
    ///
    /// The parameters are encoded anew, so whatever log text has got into them, the link leads to the web UI.
    pub(crate) fn link(&self, tenant: &TenantId, view: &str) -> String {
        let mut query = form_urlencoded::Serializer::new(String::new());
        if self.is_multi_tenant {
            query.append_pair("tenant", tenant.as_str());
        }

        let view = if view.is_empty() { "tab=alerts" } else { view };
        query.extend_pairs(form_urlencoded::parse(view.as_bytes()).filter(|(name, _)| name != "tenant"));
        // An asterisk is markup in Slack.
        format!("{}/?{}", self.url.trim_end_matches('/'), query.finish().replace('*', "%2A"))
    }
}
