//! Opens an object store with the settings that the tools of its provider use.
//!
//! The crate `object_store` knows most variables. This adds the profiles of AWS and the names of Azure's own tools, and
//! refuses values on which that crate would panic.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::{Certificate, ClientOptions, ObjectStore, ObjectStoreScheme, RetryConfig};
use url::Url;

/// An object store that does not answer is reported after about this time. A running backup tries again later.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// The variables for the endpoint of S3. The first one that is set counts.
const S3_ENDPOINTS: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
/// Each of them says where credentials come from.
const AWS_CREDENTIALS: [&str; 4] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
];
/// Settings of a profile that need a program, a browser or a second login.
const UNSUPPORTED: [&str; 5] =
    ["sso_session", "sso_start_url", "credential_process", "source_profile", "credential_source"];
const NO_SCHEME: &str = "; the endpoint has no scheme, so https:// was used: write http:// before it if the store has no TLS";

/// Variables or settings by their names, without empty ones.
type Variables = BTreeMap<String, String>;

/// Returns the store, and a text for the end of its errors.
///
/// # Errors
/// The setting that cannot work.
pub(crate) fn open(
    url: &Url,
    scheme: &ObjectStoreScheme,
) -> Result<(Arc<dyn ObjectStore>, &'static str), String> {
    let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
        // A value from a file often ends with a line break.
        Some((name.into_string().ok()?, value.to_str()?.trim().to_owned()))
    };
    let env: Variables =
        std::env::vars_os().filter_map(text).filter(|(_, value)| !value.is_empty()).collect();
    let retry = RetryConfig { retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
    let (url, failed) = (url.as_str(), |error: object_store::Error| error.to_string());
    Ok(match scheme {
        ObjectStoreScheme::GoogleCloudStorage => {
            let builder = GoogleCloudStorageBuilder::from_env().with_url(url).with_retry(retry);
            (Arc::new(builder.build().map_err(failed)?), "")
        }
        ObjectStoreScheme::MicrosoftAzure => {
            let builder = azure(env, url)?.with_url(url).with_retry(retry);
            (Arc::new(builder.build().map_err(failed)?), "")
        }
        _ => {
            let (builder, hint) = s3(env)?;
            (Arc::new(builder.with_url(url).with_retry(retry).build().map_err(failed)?), hint)
        }
    })
}

fn s3(mut env: Variables) -> Result<(AmazonS3Builder, &'static str), String> {
    add_profile(&mut env)?;
    let (mut options, mut hint) = (ClientOptions::new(), "");
    if let Some(path) = env.get("AWS_CA_BUNDLE") {
        let wrong = |reason: &dyn std::fmt::Display| format!("AWS_CA_BUNDLE: {path}: {reason}");
        let text = std::fs::read(path).map_err(|error| wrong(&error))?;
        let certificates = Certificate::from_pem_bundle(&text).ok().filter(|all| !all.is_empty());
        let certificates = certificates.ok_or_else(|| wrong(&"it has no certificate"))?;
        options = certificates.into_iter().fold(options, ClientOptions::with_root_certificate);
    }
    let endpoints = S3_ENDPOINTS.map(|name| env.remove_entry(name));
    if let Some((name, value)) = endpoints.into_iter().flatten().next() {
        hint = if value.contains("://") { "" } else { NO_SCHEME };
        let endpoint = endpoint(&name, &value)?;
        options = options.with_allow_http(endpoint.starts_with("http://"));
        env.insert("AWS_ENDPOINT".to_owned(), endpoint);
    }
    // A bucket with Object Lock refuses an object without a checksum. The tools of AWS leave it out by this setting.
    let checksums = env.get("AWS_REQUEST_CHECKSUM_CALCULATION");
    if !checksums.is_some_and(|when| when.eq_ignore_ascii_case("when_required")) {
        env.entry("AWS_CHECKSUM_ALGORITHM".to_owned()).or_insert("sha256".to_owned());
    }
    for name in ["AWS_REGION", "AWS_DEFAULT_REGION"] {
        check_name(&env, name)?;
    }
    let builder = AmazonS3Builder::new().with_client_options(options);
    let builder =
        settings(&env, "AWS_")?.fold(builder, |all, (key, value)| all.with_config(key, value));
    Ok((builder, hint))
}

/// The variables with this prefix that the store knows.
fn settings<'e, K: std::str::FromStr>(
    env: &'e Variables,
    prefix: &'e str,
) -> Result<impl Iterator<Item = (K, &'e String)>, String> {
    let mut known = Vec::new();
    for (name, value) in env.iter().filter(|(name, _)| name.starts_with(prefix)) {
        let Ok(key) = name.to_lowercase().parse() else { continue };
        // Most values are sent in a header. Only a certificate has several lines.
        if value.contains(char::is_control) && !name.ends_with("CERTIFICATE") {
            return Err(format!("{name} contains a line break or another control character"));
        }
        known.push((key, value));
    }
    Ok(known.into_iter())
}

/// Refuses a value that cannot be a part of a host name.
fn check_name(env: &Variables, name: &str) -> Result<(), String> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    match env.get(name) {
        Some(value) if !value.chars().all(is_plain) => Err(format!("{name} cannot be {value:?}")),
        _ => Ok(()),
    }
}

/// An endpoint as a URL. Without a scheme, it uses TLS.
fn endpoint(name: &str, value: &str) -> Result<String, String> {
    let text = if value.contains("://") { value.to_owned() } else { format!("https://{value}") };
    let is_usable = |url: &Url| {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._:[]".contains(c);
        matches!(url.scheme(), "http" | "https")
            && url.authority().chars().all(is_plain)
            && url.query().is_none()
            && url.fragment().is_none()
    };
    let url = Url::parse(&text).ok().filter(is_usable);
    let url =
        url.ok_or_else(|| format!("{name} must look like https://host:port or http://host:port"))?;
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

/// Adds the settings of a profile of AWS that the environment does not have.
fn add_profile(env: &mut Variables) -> Result<(), String> {
    let chosen = env.get("AWS_PROFILE").or(env.get("AWS_DEFAULT_PROFILE")).cloned();
    let has_credentials = AWS_CREDENTIALS.iter().any(|name| env.contains_key(*name));
    let Some(name) = chosen.clone().or((!has_credentials).then(|| "default".to_owned())) else {
        return Ok(());
    };
    let profile = match read_profile(env, &name) {
        Ok(profile) if chosen.is_some() || profile.contains_key("aws_access_key_id") => profile,
        Err(reason) if chosen.is_some() => return Err(reason),
        // The machine may have a role.
        _ => return Ok(()),
    };
    let unsupported = UNSUPPORTED.iter().find(|key| profile.contains_key(**key));
    if let (Some(key), false) = (unsupported, has_credentials) {
        return Err(format!(
            "the profile {name:?} uses {key}, which is not supported: set the variables that \"aws configure export-credentials --format env\" prints"
        ));
    }
    let has_region = env.contains_key("AWS_DEFAULT_REGION");
    let has_endpoint = S3_ENDPOINTS.iter().any(|name| env.contains_key(*name));
    for (key, value) in profile {
        let is_used = match &*key {
            "region" => !has_region,
            "endpoint_url" => !has_endpoint,
            "ca_bundle" | "request_checksum_calculation" => true,
            "aws_access_key_id"
            | "aws_secret_access_key"
            | "aws_session_token"
            | "role_arn"
            | "web_identity_token_file"
            | "role_session_name" => !has_credentials,
            _ => false,
        };
        if is_used {
            let variable = format!("AWS_{}", key.trim_start_matches("aws_").to_uppercase());
            env.entry(variable).or_insert(value);
        }
    }
    Ok(())
}

/// The settings of a profile in both files of AWS.
fn read_profile(env: &Variables, name: &str) -> Result<Variables, String> {
    let home = env.get("HOME").map_or("", String::as_str);
    let file =
        |variable, usual| env.get(variable).cloned().unwrap_or(format!("{home}/.aws/{usual}"));
    let files =
        [file("AWS_CONFIG_FILE", "config"), file("AWS_SHARED_CREDENTIALS_FILE", "credentials")];
    let mut profile = Variables::new();
    for path in &files {
        let text = match std::fs::read_to_string(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            text => text.map_err(|error| format!("AWS_PROFILE: {path}: {error}"))?,
        };
        profile.extend(section(&text, &[name, &format!("profile {name}")]));
        if let Some(services) = profile.remove("services") {
            let services = section(&text, &[&format!("services {services}")]);
            profile.extend(services.into_iter().filter(|(key, _)| key == "endpoint_url"));
        }
    }
    if profile.is_empty() {
        return Err(format!("AWS_PROFILE: there is no profile {name:?} in {}", files.join(" or ")));
    }
    Ok(profile)
}

/// The settings in the sections with one of these titles. Of the indented settings of services, only those of S3 count.
fn section(text: &str, titles: &[&str]) -> Variables {
    let (mut found, mut is_wanted, mut service) = (Variables::new(), false, None);
    for line in text.lines().filter(|line| !line.trim_start().starts_with(['#', ';'])) {
        if let Some((title, _)) =
            line.trim().strip_prefix('[').and_then(|rest| rest.split_once(']'))
        {
            (is_wanted, service) = (titles.contains(&title.trim()), None);
        } else if let Some((key, value)) = line.split_once('=').filter(|_| is_wanted) {
            let (key, value) = (key.trim().to_lowercase(), value.trim());
            service = service.filter(|_| line.starts_with([' ', '\t']));
            if value.is_empty() {
                service = Some(key);
            } else if service.as_ref().is_none_or(|service| service == "s3") {
                found.insert(key, value.to_owned());
            }
        }
    }
    found
}

fn azure(mut env: Variables, url: &str) -> Result<MicrosoftAzureBuilder, String> {
    let connection = env.remove("AZURE_STORAGE_CONNECTION_STRING").unwrap_or_default();
    let fields: BTreeMap<&str, &str> =
        connection.split(';').filter_map(|field| field.split_once('=')).collect();
    for (variable, usual, field) in [
        ("AZURE_STORAGE_ACCOUNT_NAME", "AZURE_STORAGE_ACCOUNT", "AccountName"),
        ("AZURE_STORAGE_ACCOUNT_KEY", "AZURE_STORAGE_KEY", "AccountKey"),
        ("AZURE_STORAGE_SAS_TOKEN", "AZURE_STORAGE_SAS_TOKEN", "SharedAccessSignature"),
        ("AZURE_STORAGE_ENDPOINT", "AZURE_STORAGE_SERVICE_ENDPOINT", "BlobEndpoint"),
        ("AZURE_STORAGE_USE_EMULATOR", "AZURE_STORAGE_USE_EMULATOR", "UseDevelopmentStorage"),
    ] {
        if let Some(value) =
            env.get(usual).cloned().or(fields.get(field).map(|text| (*text).to_owned()))
        {
            env.entry(variable.to_owned()).or_insert(value);
        }
    }
    check_name(&env, "AZURE_STORAGE_ACCOUNT_NAME")?;
    let account = env.get("AZURE_STORAGE_ACCOUNT_NAME").cloned();
    let is_named = url.contains('@')
        || url.starts_with("https:")
        || env.contains_key("AZURE_STORAGE_USE_EMULATOR");
    if account.is_none() && !is_named {
        return Err("set AZURE_STORAGE_ACCOUNT to the name of the storage account".to_owned());
    }
    if let Some((account, suffix)) = account.zip(fields.get("EndpointSuffix")) {
        env.entry("AZURE_STORAGE_ENDPOINT".to_owned())
            .or_insert(format!("https://{account}.blob.{suffix}"));
    }
    let mut builder = MicrosoftAzureBuilder::new();
    for name in ["AZURE_ENDPOINT", "AZURE_STORAGE_ENDPOINT"] {
        if let Some(value) = env.get_mut(name) {
            *value = endpoint(name, value)?;
            builder = builder.with_allow_http(value.starts_with("http://"));
        }
    }
    if let Some(endpoint) = env.get("IDENTITY_ENDPOINT") {
        builder = builder.with_msi_endpoint(endpoint);
    }
    Ok(settings(&env, "AZURE_")?.fold(builder, |all, (key, value)| all.with_config(key, value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn env(pairs: &[(&str, &str)]) -> Variables {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    fn of_s3(pairs: &[(&str, &str)], key: &str) -> Result<Option<String>, String> {
        Ok(s3(env(pairs))?.0.get_config_value(&key.parse().unwrap()))
    }

    #[test]
    fn each_variable_for_an_endpoint_works_and_only_http_allows_plain_text() {
        for name in S3_ENDPOINTS {
            for (value, url, plain) in [
                ("http://127.0.0.1:9000/", "http://127.0.0.1:9000", "true"),
                ("https://127.0.0.1:9000", "https://127.0.0.1:9000", "false"),
                ("localhost:9000", "https://localhost:9000", "false"),
            ] {
                let pairs = [(name, value), ("AWS_ACCESS_KEY_ID", "a")];
                assert_eq!(of_s3(&pairs, "endpoint").unwrap().unwrap(), url);
                assert_eq!(of_s3(&pairs, "allow_http").unwrap().unwrap(), plain);
            }
        }
    }

    #[test]
    fn a_setting_that_cannot_work_is_named() {
        for (name, value) in [
            ("AWS_ENDPOINT", "ftp://a"),
            ("AWS_ENDPOINT_URL", "a b"),
            ("AWS_REGION", "eu west"),
            ("AWS_SESSION_TOKEN", "a\nb"),
            ("AWS_CA_BUNDLE", "missing.pem"),
            ("AWS_PROFILE", "missing"),
        ] {
            let said = of_s3(&[(name, value), ("AWS_ACCESS_KEY_ID", "a")], "region").unwrap_err();
            assert!(said.starts_with(name), "{said}");
        }
        assert!(azure(env(&[]), "az://c").unwrap_err().contains("AZURE_STORAGE_ACCOUNT"));
    }

    #[test]
    fn a_profile_gives_what_the_environment_lacks() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join(".aws")).unwrap();
        let write =
            |name, text| std::fs::write(folder.path().join(".aws").join(name), text).unwrap();
        write(
            "credentials",
            "[default]\naws_access_key_id=usual\n[b]\n; a note\naws_access_key_id = of-b\n",
        );
        write(
            "config",
            "[profile b]\nregion = eu-1\nservices = own\n[services own]\ns3 =\n  endpoint_url = http://s3\nsts =\n  endpoint_url = http://sts\n[profile c]\nsso_session = x\n",
        );
        let (home, b) = (("HOME", folder.path().to_str().unwrap()), ("AWS_PROFILE", "b"));
        for (pairs, key, value) in [
            (&[home][..], "access_key_id", "usual"),
            (&[home, b], "access_key_id", "of-b"),
            (&[home, b], "region", "eu-1"),
            (&[home, b], "endpoint", "http://s3"),
            (&[home, b, ("AWS_ACCESS_KEY_ID", "own")], "access_key_id", "own"),
        ] {
            assert_eq!(of_s3(pairs, key).unwrap().unwrap(), value);
        }
        assert!(
            of_s3(&[home, ("AWS_PROFILE", "c")], "region").unwrap_err().contains("sso_session")
        );
    }

    #[test]
    fn the_variables_of_azures_own_tools_work() {
        for pairs in [
            &[("AZURE_STORAGE_ACCOUNT", "one"), ("AZURE_STORAGE_KEY", "a2V5==")][..],
            &[("AZURE_STORAGE_CONNECTION_STRING", "AccountName=one;AccountKey=a2V5==")],
        ] {
            let builder = azure(env(pairs), "az://c").unwrap();
            let value = |key: &str| builder.get_config_value(&key.parse().unwrap()).unwrap();
            assert_eq!([value("account_name"), value("account_key")], ["one", "a2V5=="]);
        }
    }
}
