//! Gives `reqsign` its files, programs, network and hashes, from the libraries that Skald has anyway.

use std::fmt;
use std::process::Command;
use std::time::Duration;

use aws_lc_rs::{digest, hmac};
use bytes::Bytes;
use http::{Request, Response, Uri};
use object_store::client::HttpClient;
use reqsign_core::crypto::CryptoProvider;
use reqsign_core::{
    CommandExecute, CommandOutput, Context, Error, FileRead, HttpSend, Result, Sleep, StaticEnv,
};
use skald_runtime::process::Process;

use super::Environment;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_OUTPUT_BYTES: u64 = 1 << 20;
/// The start of a service's host name, and the variable that replaces its endpoint. `reqsign` ignores these.
const ENDPOINT_VARIABLES: [[&str; 2]; 3] = [
    ["sts.", "AWS_ENDPOINT_URL_STS"],
    ["portal.sso.", "AWS_ENDPOINT_URL_SSO"],
    ["oidc.", "AWS_ENDPOINT_URL_SSO_OIDC"],
];

#[derive(Clone)]
struct Host {
    http: HttpClient,
    environment: Environment,
}

pub(super) fn context(environment: Environment, http: HttpClient) -> Context {
    let variables = StaticEnv {
        home_dir: environment.get("HOME").map(Into::into),
        envs: environment.0.clone().into_iter().collect(),
    };
    let host = Host { http, environment };
    Context::new()
        .with_env(variables)
        .with_file_read(host.clone())
        .with_command_execute(host.clone())
        .with_http_send(host.clone())
        .with_sleep(host.clone())
        .with_crypto(host)
}

impl Host {
    fn configured_url(&self, url: &Uri) -> Option<String> {
        let host = url.host().filter(|host| host.contains(".amazonaws."))?;
        let [_, variable] = ENDPOINT_VARIABLES.into_iter().find(|[service, _]| host.starts_with(service))?;
        if self.environment.is_true("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS") {
            return None;
        }

        let endpoint = self.environment.get(variable).or(self.environment.get("AWS_ENDPOINT_URL"))?;
        Some(format!("{}{}", endpoint.trim_end_matches('/'), url.path_and_query()?))
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Host")
    }
}

impl FileRead for Host {
    async fn file_read(&self, path: &str) -> Result<Vec<u8>> {
        // The library looks for the I/O error, to tell a missing file.
        tokio::fs::read(path)
            .await
            .map_err(|error| Error::unexpected(format!("failed to read {path}")).with_source(error))
    }
}

impl CommandExecute for Host {
    async fn command_execute<'a>(
        &'a self,
        program: &'a str,
        arguments: &'a [&'a str],
    ) -> Result<CommandOutput> {
        let failed = |error| Error::unexpected(format!("credential_process {program}: {error}"));
        let process = Process::spawn(Command::new(program).args(arguments)).map_err(failed)?;
        let stdout = process.output(COMMAND_TIMEOUT, MAX_OUTPUT_BYTES).await.map_err(failed)?;
        Ok(CommandOutput { status: 0, stdout, stderr: Vec::new() })
    }
}

impl HttpSend for Host {
    async fn http_send(&self, mut request: Request<Bytes>) -> Result<Response<Bytes>> {
        if let Some(url) = self.configured_url(request.uri()) {
            *request.uri_mut() = url.parse().map_err(unexpected)?;
        }
        let (parts, body) =
            self.http.execute(request.map(Into::into)).await.map_err(unexpected)?.into_parts();
        Ok(Response::from_parts(parts, body.bytes().await.map_err(unexpected)?))
    }
}

impl Sleep for Host {
    async fn sleep(&self, duration: Duration) -> Result<()> {
        tokio::time::sleep(duration).await;
        Ok(())
    }
}

impl CryptoProvider for Host {
    fn sha1(&self, input: &[u8]) -> Result<[u8; 20]> {
        to_array(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, input))
    }

    fn sha256(&self, input: &[u8]) -> Result<[u8; 32]> {
        to_array(digest::digest(&digest::SHA256, input))
    }

    fn hmac_sha1(&self, key: &[u8], input: &[u8]) -> Result<[u8; 20]> {
        to_array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, key), input))
    }

    fn hmac_sha256(&self, key: &[u8], input: &[u8]) -> Result<[u8; 32]> {
        to_array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), input))
    }
}

fn to_array<const N: usize>(hash: impl AsRef<[u8]>) -> Result<[u8; N]> {
    hash.as_ref().try_into().map_err(unexpected)
}

fn unexpected(error: impl std::error::Error + 'static) -> Error {
    Error::unexpected(skald_runtime::format_error_chain(&error))
}
