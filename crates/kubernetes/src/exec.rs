//! Runs `exec` credential plugins.
//!
//! `kube` can run them too, but it does so three times per client, cannot kill one that hangs, and quotes their
//! output, which may be a token, in its errors.

use std::os::fd::OwnedFd;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use kube::config::{AuthInfo, ExecConfig};
use serde::Deserialize;
use serde_json::json;
use skald_model::{Timestamp, rfc3339};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;
use tower::BoxError;

/// Shorter than the request timeout, so that the error names the plugin.
const TIMEOUT: Duration = Duration::from_secs(45);
const MAX_OUTPUT_BYTES: u64 = 1 << 20;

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

/// Kills the process when dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Replaces the plugin in `auth`, if any, by the credential that it issues. Returns when that expires.
pub(crate) async fn resolve(auth: &mut AuthInfo) -> Result<Option<Timestamp>, String> {
    let Some(plugin) = auth.exec.take() else { return Ok(None) };
    let result = tokio::time::timeout(TIMEOUT, run(&plugin)).await;
    let credential =
        result.unwrap_or_else(|_| Err(format!("timed out after {TIMEOUT:?}").into())).map_err(|error| {
            format!(
                "failed to authenticate with credential plugin {}: {error}",
                plugin.command.unwrap_or_default()
            )
        })?;
    if let Some(token) = credential.token {
        auth.token = Some(token.into());
    }
    if let Some((certificate, key)) = credential.client_certificate_data.zip(credential.client_key_data) {
        auth.client_certificate_data = Some(BASE64_STANDARD.encode(certificate));
        auth.client_key_data = Some(BASE64_STANDARD.encode(key).into());
    }
    Ok(credential.expiration_timestamp.as_deref().and_then(rfc3339::parse_saturating))
}

async fn run(plugin: &ExecConfig) -> Result<Credential, BoxError> {
    let mut spec = json!({"interactive": false});
    if plugin.provide_cluster_info {
        spec["cluster"] = json!(plugin.cluster);
    }
    let info = json!({"apiVersion": plugin.api_version, "kind": "ExecCredential", "spec": spec});
    let spawned = Command::new(plugin.command.as_deref().ok_or("the kubeconfig has no command")?)
        .args(plugin.args.iter().flatten())
        .envs(
            plugin
                .env
                .iter()
                .flatten()
                .filter_map(|variable| variable.get("name").zip(variable.get("value"))),
        )
        .env("KUBERNETES_EXEC_INFO", info.to_string())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let hint = plugin.install_hint.as_ref().map_or_else(String::new, |hint| format!("; {hint}"));
    let mut process = Process(spawned.map_err(|error| format!("{error}{hint}"))?);
    let (stdout, stderr) = tokio::try_join!(read(process.0.stdout.take()), read(process.0.stderr.take()))?;
    // A process closes its pipes shortly before it exits.
    let status = loop {
        match process.0.try_wait()? {
            Some(status) => break status,
            None => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    };
    if !status.success() {
        return Err(format!("{status}: {}", String::from_utf8_lossy(&stderr).trim()).into());
    }
    // The parser's error may quote the output.
    let output: ExecCredential =
        serde_json::from_slice(&stdout).map_err(|_| "its output is not an ExecCredential")?;
    Ok(output.status)
}

async fn read(pipe: Option<impl Into<OwnedFd>>) -> std::io::Result<Vec<u8>> {
    let mut output = Vec::new();
    if let Some(pipe) = pipe {
        pipe::Receiver::from_owned_fd(pipe.into())?.take(MAX_OUTPUT_BYTES).read_to_end(&mut output).await?;
    }
    Ok(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn resolve_script(script: &str) -> Result<Option<Timestamp>, String> {
        let exec = serde_json::from_value(json!({"command": "sh", "args": ["-c", script]})).unwrap();
        resolve(&mut AuthInfo { exec: Some(exec), ..AuthInfo::default() }).await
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
