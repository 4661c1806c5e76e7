//! Parses the backup location that the user specifies.
//!
//! Any string is a valid directory name. Strings that look like a mistyped URL or an unexpanded shell expression are
//! therefore rejected, since the backup would end up in the working directory. A `./` prefix marks such a string as a
//! directory.

use std::path::PathBuf;

use object_store::ObjectStoreScheme;
use object_store::path::Path;
use url::Url;

const LOCATION_HINT: &str = "specify a directory, or a URL that begins with s3://, gs:// or az://";
const SCHEMES: [&str; 9] = ["s3", "s3a", "gs", "az", "azure", "abfs", "abfss", "http", "https"];

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Location {
    Directory(PathBuf),
    /// An object store, and the backup's prefix within it.
    Bucket(Box<Url>, ObjectStoreScheme, Path),
}

/// Host name suffixes of well-known object stores.
const HOSTS: [&str; 3] = [".amazonaws.com", ".googleapis.com", ".core.windows.net"];

impl Location {
    /// # Errors
    /// Describes why `text` is not a valid location.
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        if text.trim() != text || text.contains(char::is_control) {
            return Err("it begins or ends with a space, or contains a control character");
        }
        if text.contains("://") { Self::parse_url(text) } else { Self::parse_directory(text) }
    }

    fn parse_directory(text: &str) -> Result<Self, &'static str> {
        if text.starts_with("./") {
            return Ok(Self::Directory(text.into()));
        }
        let (first, rest) = text.split_once(['/', '\\']).unwrap_or((text, ""));
        let scheme = first.trim_end_matches(|c: char| c.is_ascii_punctuation()).to_lowercase();
        let is_scheme = SCHEMES.contains(&&*scheme) || scheme == "gcs";
        let lacks_colon =
            is_scheme && (rest.starts_with(['/', '\\']) || scheme.len() < first.len());
        if first.contains(':') || lacks_colon || HOSTS.iter().any(|host| first.ends_with(host)) {
            return Err(
                "a URL is written as s3://bucket/prefix; for a directory of this name, prefix it with ./",
            );
        }
        if first.starts_with('-') {
            return Err("it looks like a flag; for a directory of this name, prefix it with ./");
        }
        if text.contains("${") || text.contains("$(") || text.contains("{{") {
            return Err("it contains an unexpanded variable");
        }
        if first.starts_with(['~', '$', '"', '\'']) {
            return Err(
                "its first component was not expanded by the shell: specify the full path; for a directory of this \
                 name, prefix it with ./",
            );
        }
        Ok(Self::Directory(text.into()))
    }

    fn parse_url(text: &str) -> Result<Self, &'static str> {
        let url = Url::parse(text).map_err(|_| LOCATION_HINT)?;
        if url.query().is_some() || url.fragment().is_some() {
            return Err(
                "a query (?) or fragment (#) is not supported: use environment variables for settings",
            );
        }
        let (scheme, prefix) = ObjectStoreScheme::parse(&url).map_err(|_| LOCATION_HINT)?;
        // In Azure URLs, the user name position holds the container name.
        let has_user = !url.username().is_empty() && scheme != ObjectStoreScheme::MicrosoftAzure;
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        match scheme {
            ObjectStoreScheme::Local => {
                Ok(Self::Directory(url.to_file_path().map_err(|()| LOCATION_HINT)?))
            }
            ObjectStoreScheme::Http => {
                Err("for an S3-compatible store, specify s3://bucket/prefix and set AWS_ENDPOINT")
            }
            // An in-memory store would be lost on exit.
            ObjectStoreScheme::Memory => Err(LOCATION_HINT),
            _ if has_user || url.password().is_some() => {
                Err("it must not contain credentials: set them in environment variables")
            }
            _ if url.port().is_some() => Err(
                "expected a bucket name after ://; set the address of the object store in AWS_ENDPOINT",
            ),
            _ if !url.host_str().unwrap_or_default().chars().all(is_plain) => {
                Err("the bucket name is not valid")
            }
            _ if text.split('/').any(|part| part == "..") => Err("a prefix cannot contain .."),
            scheme => Ok(Self::Bucket(url.into(), scheme, prefix)),
        }
    }
}

/// Returns `text` with any password removed.
pub(crate) fn redact(text: &str) -> String {
    let text = text.split_once('?').map_or(text.to_owned(), |(before, _)| format!("{before}?..."));
    let login =
        text.split_once("://").and_then(|(scheme, rest)| Some((scheme, rest.rsplit_once('@')?)));
    match login {
        Some((scheme, (user, rest))) if user.contains(':') => format!("{scheme}://...@{rest}"),
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_and_object_store_urls_are_parsed() {
        for (text, directory) in [
            ("/var/a:b", "/var/a:b"),
            ("file:///var/b", "/var/b"),
            ("./s3:/b", "./s3:/b"),
            ("s3/b", "s3/b"),
        ] {
            assert_eq!(Location::parse(text), Ok(Location::Directory(directory.into())));
        }
        for text in
            ["s3://bucket/prefix/", "gs://bucket", "az://c/p", "abfss://c@a.dfs.core.windows.net/p"]
        {
            assert!(matches!(Location::parse(text), Ok(Location::Bucket(..))), "{text}");
        }
    }

    #[test]
    fn ambiguous_or_malformed_locations_are_rejected() {
        for invalid in [
            "s3:/bucket",
            "s3:bucket",
            "s3//bucket",
            "S3:/b",
            "s3;//bucket/p",
            "gcs//bucket",
            "s3\\\\bucket",
            "storage.googleapis.com/b",
            "a.blob.core.windows.net/c",
            "backups/${CLUSTER}",
            "{{bucket}}/x",
            "--recipient=age1",
            "host:/backups",
            "~/etcd",
            "~root/etcd",
            "$HOME/etcd",
            " s3://bucket",
            "s3://bucket/a ",
            "s3://bucket/p?region=eu",
            "s3://bucket/a#b",
            "s3://key:secret@bucket",
            "s3://minio:9000/bucket",
            "s3:///prefix",
            "s3://b/a/../c",
            "s3://${BUCKET}/p",
            "file://var/backups",
            "memory://",
            "memory:///a",
            "http://127.0.0.1/a",
            "ftp://a/b",
            "://",
        ] {
            assert!(Location::parse(invalid).is_err(), "{invalid}");
        }
        assert_eq!(redact("s3://key:se/cret@bucket/p?sig=1"), "s3://...@bucket/p?...");
    }
}
