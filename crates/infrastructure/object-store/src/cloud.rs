//! Configures the clients of S3, Google Cloud Storage and Azure Blob Storage. Nothing here sends a request.
//!
//! A setting takes precedence over the environment. A source of credentials that the cloud's own tools would use, but
//! that Skald cannot, is an error, because the next source may be another identity.

mod aws_host;
mod aws_profile;
mod aws_session;
pub(super) mod azure;
pub(super) mod gcs;
pub(super) mod s3;

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use object_store::{BackoffConfig, ClientOptions, RetryConfig};

use super::{Error, Result};

/// A client that is ready to be built.
pub(super) struct Client<Builder> {
    pub(super) builder: Builder,
    pub(super) access: Access,
}

/// Where a client sends its requests, and as whom. It has no secret.
#[derive(Debug)]
pub(super) struct Access {
    pub(super) endpoint: String,
    /// The bucket or container.
    pub(super) bucket: String,
    /// Where the credentials come from.
    pub(super) credentials: String,
}

/// Environment variables. An empty one counts as unset.
#[derive(Clone, Default)]
pub(super) struct Environment(BTreeMap<String, String>);

impl Environment {
    pub(super) fn from_process() -> Self {
        Self(skald_runtime::environment().into_iter().filter(|(_, value)| !value.is_empty()).collect())
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    fn is_true(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    /// Yields the variables with `prefix` that `object_store` knows, as its configuration keys.
    fn options<Key: FromStr>(&self, prefix: &str) -> impl Iterator<Item = (Key, &str)> {
        let variables = self.0.iter().filter(move |(name, _)| name.starts_with(prefix));
        variables.filter_map(|(name, value)| Some((name.to_ascii_lowercase().parse().ok()?, value.as_str())))
    }

    #[cfg(test)]
    fn from_pairs(pairs: &[(&str, &str)]) -> Self {
        Self(pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect())
    }
}

fn required<'a>(name: &str, value: &'a str) -> Result<&'a str> {
    if value.is_empty() {
        return Err(Error::Config(format!("{name} is not set")));
    }
    Ok(value)
}

fn client_options() -> ClientOptions {
    ClientOptions::new()
        .with_connect_timeout(Duration::from_secs(5))
        .with_timeout(Duration::from_secs(30))
        .with_pool_idle_timeout(Duration::from_secs(90))
}

/// Retry settings of the HTTP clients. The timeout is far below the default of three minutes, so that a
/// failing commit is reported promptly.
fn retry_config() -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig {
            init_backoff: Duration::from_millis(50),
            max_backoff: Duration::from_secs(2),
            base: 2.0,
        },
        max_retries: 5,
        retry_timeout: Duration::from_secs(15),
    }
}
