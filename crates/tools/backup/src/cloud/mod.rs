//! Opens an object store using the same settings as its provider's tools.
//!
//! The `object_store` crate handles most environment variables. This module adds AWS profiles and the Azure CLI's
//! variable names, and rejects values that would make that crate panic. A setting that selects another location or
//! other credentials is either honoured or rejected.

mod aws;
mod azure;
mod pages;
mod profile;
#[cfg(test)]
mod tests;
mod tls;
mod transport;
mod variables;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::{ObjectStore, ObjectStoreScheme, RetryConfig};
use url::Url;

use aws::s3;
use azure::azure;
use pages::Signer;
use transport::Connector;
use variables::Variables;

/// An object store that is down is reported after about this time. A running backup tries again later.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// Variables that select another endpoint or other credentials in Google's tools, each with its `object_store`
/// equivalent.
const UNSUPPORTED_GOOGLE_VARIABLES: [(&str, &str); 6] = [
    ("STORAGE_EMULATOR_HOST", "GOOGLE_BASE_URL"),
    ("CLOUDSDK_API_ENDPOINT_OVERRIDES_STORAGE", "GOOGLE_BASE_URL"),
    ("CLOUDSDK_AUTH_ACCESS_TOKEN", "GOOGLE_APPLICATION_CREDENTIALS"),
    ("CLOUDSDK_AUTH_ACCESS_TOKEN_FILE", "GOOGLE_APPLICATION_CREDENTIALS"),
    ("CLOUDSDK_AUTH_CREDENTIAL_FILE_OVERRIDE", "GOOGLE_APPLICATION_CREDENTIALS"),
    ("CLOUDSDK_AUTH_IMPERSONATE_SERVICE_ACCOUNT", "GOOGLE_APPLICATION_CREDENTIALS"),
];

/// Returns the object store and a hint to append to its errors.
///
/// # Errors
/// Describes the invalid setting.
pub(crate) fn open(
    location: &Url,
    scheme: &ObjectStoreScheme,
) -> Result<(Arc<dyn ObjectStore>, &'static str), String> {
    let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
        // A value from a file often ends with a line break.
        Some((name.into_string().ok()?, value.to_str()?.trim().to_owned()))
    };
    let mut env: Variables =
        std::env::vars_os().filter_map(text).filter(|(_, value)| !value.is_empty()).collect();
    env.extend(std::env::home_dir().and_then(|home| text(("HOME".into(), home.into()))));
    let retry = RetryConfig { retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
    let url = location.as_str();
    let failed = |error: object_store::Error| error.to_string();
    let signer = Signer::default();
    let bundle = env.get("SSL_CERT_FILE").map(PathBuf::from);
    let mut connector = Connector { bundle, signer: signer.clone() };
    Ok(match scheme {
        ObjectStoreScheme::GoogleCloudStorage => {
            check_google(&env)?;
            let builder = GoogleCloudStorageBuilder::from_env().with_url(url).with_retry(retry);
            (Arc::new(builder.with_http_connector(connector).build().map_err(failed)?), "")
        }
        ObjectStoreScheme::MicrosoftAzure => {
            let builder = azure(env, url)?.with_url(url).with_retry(retry);
            (Arc::new(builder.with_http_connector(connector).build().map_err(failed)?), "")
        }
        _ => {
            let (builder, hint) = s3(&mut env, location)?;
            connector.bundle = env.get("AWS_CA_BUNDLE").map(PathBuf::from).or(connector.bundle);
            let builder = builder.with_url(url).with_retry(retry).with_http_connector(connector);
            let store = builder.build().map_err(failed)?;
            signer.use_credentials(&store);
            (Arc::new(store), hint)
        }
    })
}

fn check_google(env: &Variables) -> Result<(), String> {
    // `object_store` looks for gcloud's credentials file only in the default directory.
    let default_dir = env.get("HOME").map(|home| Path::new(home).join(".config/gcloud"));
    if let Some(directory) = env
        .get("CLOUDSDK_CONFIG")
        .map(Path::new)
        .filter(|directory| Some(*directory) != default_dir.as_deref())
        && let login = directory.join("application_default_credentials.json")
        && login.exists()
        && !env.keys().any(|name| {
            name == "GOOGLE_APPLICATION_CREDENTIALS" || name.starts_with("GOOGLE_SERVICE_ACCOUNT")
        })
    {
        return Err(format!(
            "CLOUDSDK_CONFIG is not supported: set GOOGLE_APPLICATION_CREDENTIALS={}",
            login.display()
        ));
    }
    match UNSUPPORTED_GOOGLE_VARIABLES
        .iter()
        .find(|(name, replacement)| env.contains_key(*name) && !env.contains_key(*replacement))
    {
        Some((name, replacement)) => Err(format!("{name} is not supported: set {replacement}")),
        None => Ok(()),
    }
}
