//! Kubeconfig files: the clusters and users that `kubectl` knows.

use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rustls::{ClientConfig, RootCertStore};
use serde::Deserialize;
use skald_push::{Authorization, SecretSource};
use skald_runtime::tls::{Identity, Pem, Trust, client_config, system_roots};
use url::Url;

use crate::client::SetupError;

/// The current context of a file.
pub(crate) struct Context {
    pub(crate) server: Url,
    pub(crate) tls: ClientConfig,
    pub(crate) authorization: Option<Authorization>,
    pub(crate) namespace: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct File {
    current_context: String,
    clusters: Vec<Named<Cluster>>,
    contexts: Vec<Named<ContextEntry>>,
    users: Vec<Named<User>>,
}

#[derive(Deserialize)]
struct Named<T> {
    name: String,
    #[serde(alias = "cluster", alias = "context", alias = "user")]
    value: T,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ContextEntry {
    cluster: String,
    user: String,
    namespace: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Cluster {
    server: String,
    certificate_authority: Option<PathBuf>,
    certificate_authority_data: Option<String>,
    insecure_skip_tls_verify: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct User {
    client_certificate: Option<PathBuf>,
    client_certificate_data: Option<String>,
    client_key: Option<PathBuf>,
    client_key_data: Option<String>,
    token: Option<String>,
    #[serde(rename = "tokenFile")]
    token_file: Option<PathBuf>,
    username: Option<String>,
    password: Option<String>,
    exec: Option<serde_yaml_ng::Value>,
    auth_provider: Option<serde_yaml_ng::Value>,
}

/// Reads the current context of a file.
pub(crate) fn load(path: &Path) -> Result<Context, SetupError> {
    let wrong = |error: String| SetupError::of(&format!("the kubeconfig file {}", path.display()), error);
    let text = fs::read_to_string(path).map_err(|e| wrong(e.to_string()))?;
    let file: File = serde_yaml_ng::from_str(&text).map_err(|e| wrong(e.to_string()))?;
    file.context(path.parent().unwrap_or(Path::new(""))).map_err(wrong)
}

impl File {
    /// Returns the current context. `folder` is where relative paths begin.
    fn context(self, folder: &Path) -> Result<Context, String> {
        let context = find(self.contexts, &self.current_context, "context")?;
        let cluster = find(self.clusters, &context.cluster, "cluster")?;
        let user = match context.user.as_str() {
            "" => User::default(),
            name => find(self.users, name, "user")?,
        };
        let pem = |setting: &str, file: Option<PathBuf>, data: Option<String>| match (data, file) {
            (Some(data), _) => {
                let text = STANDARD.decode(data.trim()).map_err(|e| format!("{setting}-data: {e}"))?;
                Ok(Some(Pem::inline(&format!("{setting}-data"), text)))
            }
            (None, Some(file)) => Pem::read(setting, &folder.join(file)).map(Some).map_err(|e| e.to_string()),
            (None, None) => Ok(None),
        };
        let authority =
            pem("certificate-authority", cluster.certificate_authority, cluster.certificate_authority_data)?;
        let trust = match (cluster.insecure_skip_tls_verify, authority) {
            (true, _) => Trust::SkipVerification,
            (false, None) => Trust::SignedBy(system_roots()),
            (false, Some(authority)) => {
                let mut roots = RootCertStore::empty();
                authority.add_to(&mut roots).map_err(|e| e.to_string())?;
                Trust::SignedBy(roots)
            }
        };
        let certificate = pem("client-certificate", user.client_certificate, user.client_certificate_data)?;
        let key = pem("client-key", user.client_key, user.client_key_data)?;
        let identity = match (certificate, key) {
            (Some(certificate), Some(key)) => {
                Some(Identity::new(&certificate, &key).map_err(|e| e.to_string())?)
            }
            _ => None,
        };
        if user.exec.is_some() || user.auth_provider.is_some() {
            return Err(
                "users whose credentials come from a program (exec, auth-provider) are not supported; \
                use a token or a certificate"
                    .into(),
            );
        }
        let bearer = |token| Authorization::Token { scheme: "Bearer".into(), token };
        let authorization = match (user.token, user.token_file, user.username) {
            (Some(token), ..) => Some(bearer(SecretSource::Inline(token))),
            (None, Some(file), _) => Some(bearer(SecretSource::File(folder.join(file)))),
            (None, None, Some(username)) => Some(Authorization::Basic {
                username: SecretSource::Inline(username),
                password: SecretSource::Inline(user.password.unwrap_or_default()),
            }),
            (None, None, None) => None,
        };
        Ok(Context {
            server: cluster.server.parse().map_err(|e| format!("server {:?}: {e}", cluster.server))?,
            tls: client_config(trust, identity).map_err(|e| e.to_string())?,
            authorization,
            namespace: context.namespace,
        })
    }
}

fn find<T>(all: Vec<Named<T>>, name: &str, kind: &str) -> Result<T, String> {
    let found = all.into_iter().find(|entry| entry.name == name);
    found.map(|entry| entry.value).ok_or_else(|| format!("there is no {kind} named {name:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(user: &str) -> Result<Context, String> {
        let text = format!(
            "{{current-context: c, contexts: [{{name: c, context: {{cluster: k, user: u, namespace: n}}}}], \
            clusters: [{{name: k, cluster: {{server: 'https://h:6443', insecure-skip-tls-verify: true}}}}], \
            users: [{{name: u, user: {user}}}]}}"
        );
        serde_yaml_ng::from_str::<File>(&text).unwrap().context(Path::new("/etc"))
    }

    #[test]
    fn the_current_context_says_who_asks_whom() {
        let context = read("{token: abc}").unwrap();
        assert_eq!((context.server.as_str(), context.namespace.as_deref()), ("https://h:6443/", Some("n")));
        assert!(matches!(
            context.authorization,
            Some(Authorization::Token { token: SecretSource::Inline(t), .. }) if t == "abc"
        ));
        assert!(read("{}").unwrap().authorization.is_none());
    }

    #[test]
    fn what_cannot_be_used_is_named() {
        assert!(read("{exec: {command: aws}}").err().unwrap().contains("exec"));
        assert!(read("{client-certificate-data: '!'}").err().unwrap().contains("client-certificate-data"));
        let missing = File { current_context: "x".into(), ..File::default() };
        assert!(missing.context(Path::new("")).err().unwrap().contains("\"x\""));
    }
}
