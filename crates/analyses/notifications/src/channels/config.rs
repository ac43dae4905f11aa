//! The settings of a channel.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{anyhow, ensure};
use serde::{Deserialize, Serialize};
use skald_http_client::settings::{TlsConfig, parse_headers};
use skald_secret::{Secret, SecretUrl};
use url::Url;

const MAX_NAME_BYTES: usize = 64;

/// The channels of a tenant, by name.
pub type ChannelConfigs = BTreeMap<String, ChannelConfig>;

/// Settings of one channel.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ChannelConfig {
    /// URL of the webhook. All of it is secret, because it is usually the only credential.
    #[serde(skip_serializing_if = "Secret::is_empty")]
    pub url: Secret,
    /// Path to a file that contains the URL. It is read for each message.
    #[serde(skip_serializing_if = "Path::is_empty")]
    pub url_file: PathBuf,
    /// The payload. By default, the URL decides.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub format: Option<ChannelFormat>,
    /// A Go template for the body, in place of a format.
    #[serde(skip_serializing_if = "Secret::is_empty")]
    pub template: Secret,
    /// Extra headers sent with every request, such as `Authorization`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, Secret>,
    /// TLS settings.
    #[serde(skip_serializing_if = "TlsConfig::is_default")]
    pub tls_config: TlsConfig,
    /// Proxy URL.
    #[serde(skip_serializing_if = "SecretUrl::is_empty")]
    pub proxy_url: SecretUrl,
}

/// The payload that a channel expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChannelFormat {
    /// That of Slack's incoming webhooks.
    Slack,
    /// An Adaptive Card for a workflow of Microsoft Teams.
    Teams,
    /// That of Discord's webhooks.
    Discord,
    /// Markdown for Mattermost.
    Mattermost,
    /// Plain text for a topic of ntfy.
    Ntfy,
    /// A JSON object with all notifications.
    Webhook,
}

impl ChannelFormat {
    pub(super) fn for_url(url: &Url) -> Self {
        const MATTERMOST_KEY_BYTES: usize = 26;

        let host = url.host_str().unwrap_or_default();
        let path: Vec<_> = url.path().trim_matches('/').split('/').collect();
        match path[..] {
            _ if matches!(host, "hooks.slack.com" | "hooks.slack-gov.com") => Self::Slack,
            ["api", "webhooks", id, _] | ["api", _, "webhooks", id, _] if id.parse::<u64>().is_ok() => {
                Self::Discord
            }
            [.., "workflows", _, "triggers", _, "paths", "invoke"] | ["webhookb2", ..] => Self::Teams,
            [.., "hooks", key] if key.len() == MATTERMOST_KEY_BYTES => Self::Mattermost,
            // Rocket.Chat and others imitate Slack.
            ["hooks" | "services", _, ..] | [_, .., "slack"] => Self::Slack,
            [_] if host.split(['.', '-']).next() == Some("ntfy") => Self::Ntfy,
            _ => Self::Webhook,
        }
    }
}

/// Checks the names and settings of `channels`. Does not access the file system.
///
/// # Errors
/// Returns the first invalid setting. The error does not quote a URL.
pub fn validate_channels(channels: &ChannelConfigs) -> anyhow::Result<()> {
    for (name, config) in channels {
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte));
        ensure!(
            is_plain && (1..=MAX_NAME_BYTES).contains(&name.len()),
            "the name of a channel must have 1 to {MAX_NAME_BYTES} letters, digits, `_`, `-` or `.`"
        );
        validate_channel(config).map_err(|cause| anyhow!("channel {name}: {cause}"))?;
    }
    Ok(())
}

fn validate_channel(config: &ChannelConfig) -> anyhow::Result<()> {
    ensure!(config.url.is_empty() != config.url_file.is_empty(), "set either url or url_file");
    if !config.url.is_empty() {
        parse_webhook_url(config.url.expose())?;
    }
    ensure!(config.template.is_empty() || config.format.is_none(), "set either format or template");
    super::formats::parse_template(config.template.expose())?;
    parse_headers(&config.headers)?;
    Ok(())
}

pub(super) fn parse_webhook_url(text: &str) -> anyhow::Result<Url> {
    let text = text.trim();
    let scheme = text.split_once("://").unwrap_or_default().0.to_ascii_lowercase();
    ensure!(
        scheme == "http" || scheme == "https",
        "invalid URL: expected one that begins with https:// or http://"
    );
    Url::parse(text)
        .map_err(|cause| anyhow!("invalid URL: {cause}; percent-encode any `#`, `?` or `/` in a password"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_invalid_channels_without_quoting_the_url() {
        for settings in [
            r#"{"a b": {"url": "http://h/hush"}}"#,
            r#"{"a": {}}"#,
            r#"{"a": {"url": "hooks.slack.com/hush"}}"#,
            r#"{"a": {"url": "file:///hush"}}"#,
            r#"{"a": {"url": "http://h/hush", "url_file": "/f"}}"#,
        ] {
            let error = validate_channels(&serde_json::from_str(settings).unwrap()).unwrap_err();
            assert!(!error.to_string().contains("hush"), "{error}");
        }
    }

    #[test]
    fn explains_a_password_that_ends_the_host() {
        let error = parse_webhook_url("https://ada:hush#7@h/").unwrap_err().to_string();
        assert!(error.contains("percent-encode") && !error.contains("hush"), "{error}");
    }

    #[test]
    fn url_decides_the_format() {
        let format = |url: &str| ChannelFormat::for_url(&url.parse().unwrap());
        assert_eq!(format("https://hooks.slack.com/services/T/B/x"), ChannelFormat::Slack);
        assert_eq!(format("https://chat.example.com/hooks/x"), ChannelFormat::Slack);
        assert_eq!(format("https://example.com/skald"), ChannelFormat::Webhook);
    }

    #[test]
    fn recognizes_each_service() {
        for (url, format) in [
            ("https://discord.com/api/v10/webhooks/123/token", ChannelFormat::Discord),
            ("https://discord.com/api/webhooks/123/token/slack", ChannelFormat::Slack),
            (
                "https://a.example/direct/workflows/0a/triggers/manual/paths/invoke?sig=x",
                ChannelFormat::Teams,
            ),
            ("https://chat.example/hooks/abcdefghijklmnopqrstuvwxyz", ChannelFormat::Mattermost),
            ("https://ntfy.sh/runs", ChannelFormat::Ntfy),
        ] {
            assert_eq!(ChannelFormat::for_url(&url.parse().unwrap()), format, "{url}");
        }
    }
}
