//! Per-tenant overrides of the Alertmanager, channel and remote write settings.
//!
//! The limits hold each override as a [`Secret`] JSON object, or an empty string if it is not set. Its keys
//! replace top-level settings.

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use skald_config::yaml;
use skald_notifications::{ChannelConfigs, validate_channels};
use skald_secret::{Secret, omit_input};

use crate::config::{AlertmanagerConfig, WriteClientConfig};

type Keys = Map<String, Value>;

/// An override that does not deserialize. It holds serde's message without the input, which may be a credential.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidOverride(String);

impl From<serde_json::Error> for InvalidOverride {
    fn from(error: serde_json::Error) -> Self {
        Self(omit_input(error))
    }
}

impl From<yaml::Error> for InvalidOverride {
    fn from(error: yaml::Error) -> Self {
        Self(omit_input(error.to_string().split(", got ").next().unwrap_or_default()))
    }
}

/// Builds a struct from the fields that `$keys` sets and the other fields of `$base`. Merging their serialized
/// forms instead would replace the credentials in `$base` with the redaction marker.
macro_rules! overlay {
    ($type:ident, $base:ident, $keys:ident: $($field:ident)*) => {{
        let given: $type = deserialize(&$keys)?;
        $type {
            $($field: if $keys.contains_key(stringify!($field)) { given.$field } else { $base.$field }),*
        }
    }};
}

/// Applies a tenant's `ruler_alertmanager_config`.
pub(crate) fn alertmanager(
    base: AlertmanagerConfig,
    overrides: &Secret,
) -> Result<AlertmanagerConfig, InvalidOverride> {
    let keys: Keys = parse(overrides)?;
    Ok(overlay!(AlertmanagerConfig, base, keys:
        alertmanager_url enable_alertmanager_discovery alertmanager_refresh_interval alert_relabel_configs
        notification_queue_capacity notification_timeout alertmanager_client))
}

/// Applies a tenant's `ruler_remote_write_config`, a map from client name to settings. An unknown name adds a
/// client.
pub(crate) fn remote_write(
    mut clients: BTreeMap<String, WriteClientConfig>,
    overrides: &Secret,
) -> Result<BTreeMap<String, WriteClientConfig>, InvalidOverride> {
    for (name, keys) in parse::<BTreeMap<String, Keys>>(overrides)? {
        let mut base = clients.remove(&name).unwrap_or_default();
        // The authentication methods are mutually exclusive, so overriding one discards all inherited ones.
        if ["basic_auth", "authorization", "oauth2"].iter().any(|method| keys.contains_key(*method)) {
            base.basic_auth = None;
            base.authorization = None;
            base.oauth2 = None;
        }

        let client = overlay!(WriteClientConfig, base, keys:
            url name remote_timeout headers write_relabel_configs basic_auth authorization oauth2 tls_config
            proxy_url follow_redirects enable_http2 queue_config);
        clients.insert(name, client);
    }
    Ok(clients)
}

/// Parses a tenant's `ruler_channels`.
pub(crate) fn channels(overrides: &Secret) -> Result<ChannelConfigs, InvalidOverride> {
    let channels = parse(overrides)?;
    validate_channels(&channels).map_err(|error| InvalidOverride(error.to_string()))?;
    Ok(channels)
}

/// Validates a tenant's `ruler_channels`, and returns them redacted.
///
/// # Errors
/// Fails if a value is invalid. The error does not quote credentials.
pub fn redacted_channel_overrides(overrides: &Secret) -> Result<Value, InvalidOverride> {
    Ok(serde_json::to_value(channels(overrides)?)?)
}

/// Validates a tenant's `ruler_alertmanager_config`, and returns the keys that it sets, redacted.
///
/// # Errors
/// Fails if a value is invalid. The error does not quote credentials.
pub fn redacted_alertmanager_overrides(overrides: &Secret) -> Result<Value, InvalidOverride> {
    redact::<AlertmanagerConfig>(&parse(overrides)?)
}

/// Validates a tenant's `ruler_remote_write_config`, and returns the keys that it sets, redacted.
///
/// # Errors
/// Fails if a value is invalid. The error does not quote credentials.
pub fn redacted_remote_write_overrides(overrides: &Secret) -> Result<Value, InvalidOverride> {
    let clients: BTreeMap<String, Keys> = parse(overrides)?;
    clients.into_iter().map(|(name, keys)| Ok((name, redact::<WriteClientConfig>(&keys)?))).collect()
}

/// Redacts `keys` by converting them to `T` and back, because `T` serializes its secret fields as redacted.
fn redact<T: DeserializeOwned + Serialize>(keys: &Keys) -> Result<Value, InvalidOverride> {
    let all = serde_json::to_value(deserialize::<T>(keys)?)?;
    Ok(keys.keys().filter_map(|key| Some((key.clone(), all.get(key)?.clone()))).collect())
}

fn parse<T: DeserializeOwned + Default>(overrides: &Secret) -> Result<T, InvalidOverride> {
    if overrides.is_empty() {
        return Ok(T::default());
    }
    Ok(yaml::from_json(&serde_json::from_str(overrides.expose())?)?)
}

fn deserialize<T: DeserializeOwned>(keys: &Keys) -> Result<T, InvalidOverride> {
    Ok(yaml::from_json(&Value::Object(keys.clone()))?)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn alertmanager_overrides_preserve_other_settings() {
        let mut base = AlertmanagerConfig { alertmanager_url: "http://u:p@h".into(), ..Default::default() };
        base.alertmanager_client.basic_auth_password = "hush".into();
        let overrides = r#"{"notification_queue_capacity": 7, "enable_alertmanager_v2": true}"#.into();
        let expected = AlertmanagerConfig { notification_queue_capacity: 7, ..base.clone() };
        assert_eq!(alertmanager(base.clone(), &overrides).unwrap(), expected);
        assert!(alertmanager(base, &r#"{"notification_timeout": "soon"}"#.into()).is_err());
    }

    #[test]
    fn remote_write_overrides_preserve_credentials() {
        let base = json!({"a": {"url": "http://h?t=1", "headers": {"K": "v"}, "tls_config": {"key": "k"},
            "basic_auth": {"password": "p"}}});
        let apply = |overrides: Value| {
            remote_write(serde_json::from_value(base.clone()).unwrap(), &overrides.to_string().into())
                .unwrap()
        };
        let original = apply(json!({})).remove("a").unwrap();
        let renamed = WriteClientConfig { name: "b".into(), ..original.clone() };
        assert_eq!(apply(json!({"a": {"name": "b"}}))["a"], renamed);
        let token = apply(json!({"a": {"authorization": {"credentials": "t"}}})).remove("a").unwrap();
        assert_eq!((token.basic_auth, token.headers), (None, original.headers));
    }

    #[test]
    fn shows_only_redacted_keys() {
        let overrides = r#"{"a": {"url": "http://h?t=1", "headers": {"K": "v"}}}"#.into();
        let expected = json!({"a": {"url": "http://h?<secret>", "headers": {"K": "<secret>"}}});
        assert_eq!(redacted_remote_write_overrides(&overrides).unwrap(), expected);
    }
}
