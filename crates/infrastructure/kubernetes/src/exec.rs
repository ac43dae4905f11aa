//! Runs `exec` credential plugins: commands named in a kubeconfig that print a token or certificate as JSON.
//!
//! `kube` can run them too, but it does so three times per client, cannot kill one that hangs, and quotes
//! their output, which may be a token, in its errors.

use std::process::Command;
use std::time::Duration;

use anyhow::anyhow;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use kube::config::{AuthInfo, ExecConfig};
use serde::Deserialize;
use serde_json::json;
use skald_model::{Timestamp, rfc3339};
use skald_runtime::process::Process;

/// Shorter than the request timeout, so that the error names the plugin.
const TIMEOUT: Duration = Duration::from_secs(45);
const MAX_OUTPUT_BYTES: u64 = 1 << 20;

/// A plugin did not issue a credential.
#[derive(Debug, thiserror::Error)]
#[error("failed to authenticate with credential plugin {command}: {failure}")]
pub(crate) struct PluginError {
    command: String,
    failure: anyhow::Error,
}

#[derive(Deserialize)]
struct ExecCredential {
    status: Credential,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Credential {
    token: Option<String>,
    client_certificate_data: Option<String>,
    client_key_data: Option<String>,
    expiration_timestamp: Option<String>,
}

/// Replaces the plugin in `auth`, if any, with the credential that it issues. Returns the credential's expiry
/// time.
pub(crate) async fn resolve(auth: &mut AuthInfo) -> Result<Option<Timestamp>, PluginError> {
    let Some(plugin) = auth.exec.take() else { return Ok(None) };
    let credential = run(&plugin)
        .await
        .map_err(|failure| PluginError { command: plugin.command.unwrap_or_default(), failure })?;

    if let Some(token) = credential.token {
        auth.token = Some(token.into());
    }
    if let Some((certificate, key)) = credential.client_certificate_data.zip(credential.client_key_data) {
        auth.client_certificate_data = Some(BASE64_STANDARD.encode(certificate));
        auth.client_key_data = Some(BASE64_STANDARD.encode(key).into());
    }
    Ok(credential.expiration_timestamp.as_deref().and_then(rfc3339::parse_saturating))
}

async fn run(plugin: &ExecConfig) -> anyhow::Result<Credential> {
    let stdout = spawn(plugin)?.output(TIMEOUT, MAX_OUTPUT_BYTES).await?;
    let output: ExecCredential =
        serde_json::from_slice(&stdout).map_err(|_| anyhow!("its output is not an ExecCredential"))?;
    Ok(output.status)
}

fn spawn(plugin: &ExecConfig) -> anyhow::Result<Process> {
    let command = plugin.command.as_deref().ok_or_else(|| anyhow!("the kubeconfig has no command"))?;
    let variables =
        plugin.env.iter().flatten().filter_map(|variable| variable.get("name").zip(variable.get("value")));

    let mut spec = json!({"interactive": false});
    if plugin.provide_cluster_info {
        spec["cluster"] = json!(plugin.cluster);
    }
    let info = json!({"apiVersion": plugin.api_version, "kind": "ExecCredential", "spec": spec});

    let mut command = Command::new(command);
    command.args(plugin.args.iter().flatten()).envs(variables).env("KUBERNETES_EXEC_INFO", info.to_string());
    Process::spawn(&mut command).map_err(|error| match &plugin.install_hint {
        Some(install_hint) => anyhow!("{error}; {install_hint}"),
        None => error.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn resolve_script(script: &str) -> Result<Option<Timestamp>, String> {
        let exec = serde_json::from_value(json!({"command": "sh", "args": ["-c", script]})).unwrap();
        resolve(&mut AuthInfo { exec: Some(exec), ..AuthInfo::default() }).await.map_err(|e| e.to_string())
    }

    #[tokio::test]
    async fn returns_expiry_and_keeps_output_out_of_errors() {
        let valid = r#"echo '{"status": {"token": "t", "expirationTimestamp": "1970-01-01T00:00:02Z"}}'"#;
        assert_eq!(resolve_script(valid).await, Ok(Some(2_000_000_000)));
        let error = resolve_script("echo SECRET; echo expired >&2; exit 3").await.unwrap_err();
        assert!(error.ends_with("plugin sh: exit status: 3: expired"), "{error}");
        let error = resolve_script(r#"echo '{"status": "SECRET"}'"#).await.unwrap_err();
        assert!(error.ends_with("its output is not an ExecCredential"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn times_out() {
        assert!(resolve_script("exec sleep 600").await.unwrap_err().ends_with("timed out after 45s"));
    }
}
