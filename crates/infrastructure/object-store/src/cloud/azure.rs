//! The client of Azure Blob Storage.

use object_store::azure::{AzureConfigKey as Key, MicrosoftAzureBuilder};

use super::{Access, Client, Environment, client_options, required, retry_config};
use crate::{AzureConfig, Error, Result};

const DEFAULT_SUFFIX: &str = "blob.core.windows.net";
/// The account of Azurite.
const EMULATOR_ACCOUNT: &str = "devstoreaccount1";

/// The options that select a source of credentials, in the order in which `object_store` tries them.
const CREDENTIAL_KEYS: [Key; 6] =
    [Key::Token, Key::AccessKey, Key::FederatedTokenFile, Key::ClientSecret, Key::SasKey, Key::UseAzureCli];

/// Sources of credentials that Azure's own tools have, and `object_store` has not.
const UNSUPPORTED_VARIABLES: [&str; 3] =
    ["AZURE_STORAGE_CONNECTION_STRING", "AZURE_STORAGE_KEY", "AZURE_CLIENT_CERTIFICATE_PATH"];

/// The parts of a connection string, such as `AccountName=logs;AccountKey=…;EndpointSuffix=core.windows.net`.
///
/// The source is "Configure Azure Storage connection strings" in the documentation of Azure.
#[derive(Default)]
struct ConnectionString<'a> {
    account_name: &'a str,
    account_key: &'a str,
    signature: &'a str,
    protocol: &'a str,
    endpoint: &'a str,
    suffix: &'a str,
    uses_emulator: bool,
}

impl AzureConfig {
    /// Takes the account from `AZURE_STORAGE_ACCOUNT_NAME` if no setting names one, as an `az://` URL cannot.
    ///
    /// # Errors
    /// Fails if that variable is needed, and not set.
    pub fn inherit_account(&mut self) -> Result<()> {
        const VARIABLE: &str = "AZURE_STORAGE_ACCOUNT_NAME";
        if self.account().is_err() {
            self.account_name =
                required(VARIABLE, Environment::from_process().get(VARIABLE).unwrap_or_default())?.to_owned();
        }
        Ok(())
    }

    /// Returns the name of the storage account: that of `connection_string`, or else `account_name`.
    ///
    /// # Errors
    /// Fails if the connection string is malformed, or if neither setting has a name.
    pub fn account(&self) -> Result<&str> {
        let connection = ConnectionString::parse(self.connection_string.expose())?;
        required("azure.account_name", connection.account().unwrap_or(&self.account_name))
    }
}

/// Configures the client.
///
/// # Errors
/// Fails if a setting is missing or malformed, or the source of credentials is not supported.
pub(crate) fn client(
    config: &AzureConfig,
    environment: &Environment,
) -> Result<Client<MicrosoftAzureBuilder>> {
    let container = required("azure.container_name", &config.container_name)?;
    let account = config.account()?;
    let connection = ConnectionString::parse(config.connection_string.expose())?;

    let mut builder = MicrosoftAzureBuilder::new().with_client_options(client_options());
    let msi_endpoint = environment.get("IDENTITY_ENDPOINT").map(|url| (Key::MsiEndpoint, url));
    for (key, value) in environment.options("AZURE_").chain(msi_endpoint) {
        builder = builder.with_config(key, value);
    }
    builder = builder.with_account(account).with_container_name(container).with_retry(retry_config());

    if let Some(endpoint) = endpoint(config, &connection, account) {
        if endpoint.starts_with("http://") {
            builder = builder.with_allow_http(true);
        }
        builder = builder.with_endpoint(endpoint).with_use_emulator(false);
    } else if connection.uses_emulator {
        builder = builder.with_use_emulator(true);
    }
    if !config.client_id.is_empty() {
        builder = builder.with_client_id(&config.client_id);
    }
    if !config.tenant_id.is_empty() {
        builder = builder.with_tenant_id(&config.tenant_id);
    }

    let variable = CREDENTIAL_KEYS
        .into_iter()
        .find(|key| builder.get_config_value(key).is_some_and(|value| value != "false"));
    let mut credentials = "the configuration".to_owned();
    if !connection.account_key.is_empty() {
        builder = builder.with_access_key(connection.account_key).with_credential_type("access_key");
    } else if !connection.signature.is_empty() {
        builder = builder.with_config(Key::SasKey, connection.signature).with_credential_type("sas_token");
    } else if !config.account_key.is_empty() {
        builder =
            builder.with_access_key(config.account_key.expose().trim()).with_credential_type("access_key");
    } else if !config.client_secret.is_empty() {
        builder = builder
            .with_client_secret_authorization(
                &config.client_id,
                config.client_secret.expose(),
                &config.tenant_id,
            )
            .with_credential_type("client_secret");
    } else if !connection.uses_emulator {
        credentials = inherited_credentials(variable, &builder, environment)?;
    }

    let endpoint = if builder.get_config_value(&Key::UseEmulator).is_some_and(|value| value != "false") {
        "the emulator".to_owned()
    } else {
        builder
            .get_config_value(&Key::Endpoint)
            .unwrap_or_else(|| format!("https://{account}.{DEFAULT_SUFFIX}"))
    };
    Ok(Client { builder, access: Access { endpoint, bucket: container.to_owned(), credentials } })
}

/// Names the source of credentials if the configuration has none. `variable` is the first of [`CREDENTIAL_KEYS`] that is set.
fn inherited_credentials(
    variable: Option<Key>,
    builder: &MicrosoftAzureBuilder,
    environment: &Environment,
) -> Result<String> {
    let Some(key) = variable else {
        return match UNSUPPORTED_VARIABLES.into_iter().find(|name| environment.get(name).is_some()) {
            Some(name) => Err(Error::Config(format!(
                "{name} is not supported; unset it, or set azure.connection_string, azure.account_key or azure.client_secret"
            ))),
            None => Ok("a managed identity".to_owned()),
        };
    };

    // Without these, `object_store` would go on to the managed identity.
    if matches!(key, Key::FederatedTokenFile | Key::ClientSecret) {
        required("AZURE_CLIENT_ID", &builder.get_config_value(&Key::ClientId).unwrap_or_default())?;
        required("AZURE_TENANT_ID", &builder.get_config_value(&Key::AuthorityId).unwrap_or_default())?;
    }
    Ok(key.as_ref().to_ascii_uppercase())
}

/// Returns the URL of the account, if the settings have one.
fn endpoint(config: &AzureConfig, connection: &ConnectionString<'_>, account: &str) -> Option<String> {
    if !connection.endpoint.is_empty() {
        return Some(connection.endpoint.trim_end_matches('/').to_owned());
    }

    let protocol = if connection.protocol.is_empty() { "https" } else { connection.protocol };
    if !connection.suffix.is_empty() {
        return Some(format!("{protocol}://{account}.blob.{}", connection.suffix));
    }
    (!config.endpoint_suffix.is_empty()).then(|| format!("{protocol}://{account}.{}", config.endpoint_suffix))
}

impl<'a> ConnectionString<'a> {
    fn parse(text: &'a str) -> Result<Self> {
        // The message must not quote the text.
        let invalid = || {
            Error::Config(
                "invalid azure.connection_string: expected AccountName=…;AccountKey=… or the like".into(),
            )
        };

        let mut parsed = Self::default();
        for part in text.split(';').map(str::trim).filter(|part| !part.is_empty()) {
            let (name, value) = part.split_once('=').ok_or_else(invalid)?;
            match name.to_ascii_lowercase().as_str() {
                "accountname" => parsed.account_name = value,
                "accountkey" => parsed.account_key = value,
                "sharedaccesssignature" => parsed.signature = value,
                "defaultendpointsprotocol" => parsed.protocol = value,
                "blobendpoint" if !value.contains(['@', '?']) => parsed.endpoint = value,
                "endpointsuffix" => parsed.suffix = value,
                "usedevelopmentstorage" => parsed.uses_emulator = value.eq_ignore_ascii_case("true"),
                // The other services of the account, and its read-only replica.
                other if other.ends_with("endpoint") && other != "blobendpoint" => {}
                _ => return Err(invalid()),
            }
        }
        Ok(parsed)
    }

    fn account(&self) -> Option<&'a str> {
        if !self.account_name.is_empty() {
            return Some(self.account_name);
        }
        if self.uses_emulator {
            return Some(EMULATOR_ACCOUNT);
        }

        // A string with a shared access signature has the name only in its endpoint.
        let (_, host) = self.endpoint.split_once("://")?;
        host.split(['.', ':', '/']).next()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn configure(connection_string: &str) -> Result<Client<MicrosoftAzureBuilder>> {
        let config = AzureConfig {
            container_name: "logs".into(),
            connection_string: connection_string.into(),
            ..AzureConfig::default()
        };
        client(&config, &Environment::default())
    }

    #[test]
    fn reads_connection_strings() {
        for (text, account, endpoint) in [
            ("AccountName=a;AccountKey=a2V5Cg==", "a", "https://a.blob.core.windows.net"),
            (
                "DefaultEndpointsProtocol=https;AccountName=a;AccountKey=a2V5;EndpointSuffix=core.chinacloudapi.cn;",
                "a",
                "https://a.blob.core.chinacloudapi.cn",
            ),
            (
                "AccountName=a;AccountKey=a2V5;BlobEndpoint=http://azurite:10000/a;QueueEndpoint=http://azurite:10001/a",
                "a",
                "http://azurite:10000/a",
            ),
            (
                "BlobEndpoint=https://b.blob.core.windows.net/;SharedAccessSignature=sv=2022-11-02&sig=abc%3D",
                "b",
                "https://b.blob.core.windows.net",
            ),
            ("UseDevelopmentStorage=true", EMULATOR_ACCOUNT, "the emulator"),
        ] {
            let Client { builder, access } = configure(text).unwrap();
            assert_eq!(builder.get_config_value(&Key::AccountName).unwrap(), account);
            assert_eq!(
                (access.endpoint.as_str(), access.credentials.as_str()),
                (endpoint, "the configuration")
            );
            builder.build().unwrap();
        }
    }

    #[test]
    fn rejects_malformed_connection_string_without_quoting_it() {
        for text in ["hush", "AccountName=a;hush=", "BlobEndpoint=https://a?sig=hush"] {
            let error = configure(text).err().unwrap().to_string();
            assert!(error.contains("azure.connection_string") && !error.contains("hush"), "{error}");
        }
    }
}
