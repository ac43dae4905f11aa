//! The client of Google Cloud Storage. `object_store` implements Google's Application Default Credentials.

use std::path::Path;

use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey as Key};

use super::{Access, Client, Environment, client_options, required, retry_config};
use crate::{Error, GcsConfig, Result};

/// The options that hold credentials, in order of precedence.
const CREDENTIAL_KEYS: [Key; 4] =
    [Key::BearerToken, Key::ServiceAccountKey, Key::ServiceAccount, Key::ApplicationCredentials];

/// Configures the client.
///
/// # Errors
/// Fails if the bucket has no name, or an emulator is asked for in a way that is not supported.
pub(crate) fn client(
    config: &GcsConfig,
    environment: &Environment,
) -> Result<Client<GoogleCloudStorageBuilder>> {
    let bucket = required("gcs.bucket_name", &config.bucket_name)?;
    let has_own_key = !config.service_account.is_empty();

    let mut builder = GoogleCloudStorageBuilder::new().with_client_options(client_options());
    let service_account = environment.get("SERVICE_ACCOUNT").map(|path| (Key::ServiceAccount, path));
    for (key, value) in service_account.into_iter().chain(environment.options("GOOGLE_")) {
        if !(has_own_key && CREDENTIAL_KEYS.contains(&key)) {
            builder = builder.with_config(key, value);
        }
    }
    builder = builder.with_bucket_name(bucket).with_retry(retry_config());

    let variable = CREDENTIAL_KEYS.into_iter().find(|key| builder.get_config_value(key).is_some());
    let credentials = if has_own_key {
        builder = builder.with_service_account_key(config.service_account.expose());
        "the configuration".to_owned()
    } else if let Some(key) = variable {
        key.as_ref().to_ascii_uppercase()
    } else if let Some(path) = gcloud_login(environment) {
        builder = builder.with_application_credentials(path);
        "the login of gcloud".to_owned()
    } else {
        "the metadata server".to_owned()
    };

    let endpoint = builder.get_config_value(&Key::BaseUrl);
    if endpoint.is_none() && environment.get("STORAGE_EMULATOR_HOST").is_some() {
        return Err(Error::Config("STORAGE_EMULATOR_HOST is not supported; set GOOGLE_BASE_URL".into()));
    }
    let endpoint = endpoint.unwrap_or_else(|| "https://storage.googleapis.com".into());
    Ok(Client { builder, access: Access { endpoint, bucket: bucket.to_owned(), credentials } })
}

/// Returns the file that `gcloud auth application-default login` has written, if there is one.
fn gcloud_login(environment: &Environment) -> Option<String> {
    let directory = match environment.get("CLOUDSDK_CONFIG") {
        Some(directory) => directory.to_owned(),
        None => format!("{}/.config/gcloud", environment.get("HOME")?),
    };
    let path = format!("{directory}/application_default_credentials.json");
    Path::new(&path).is_file().then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configured_key_hides_credentials_of_environment() {
        let environment = Environment::from_pairs(&[("GOOGLE_SERVICE_ACCOUNT", "/other.json")]);
        let file = |service_account: &str| {
            let config = GcsConfig { bucket_name: "logs".into(), service_account: service_account.into() };
            client(&config, &environment).unwrap().builder.get_config_value(&Key::ServiceAccount)
        };
        assert_eq!(file(""), Some("/other.json".into()));
        assert_eq!(file("{}"), None);
    }
}
