//! Compares two lists of URLs as etcd does.
//!
//! Identical URLs need no DNS lookup. Otherwise the host names are resolved, and their first addresses are compared.
//! Failed lookups are retried for a while, because a member can start before its name is in DNS.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::time::{Duration, Instant};

use etched_proto::url::{UrlParts, split_host_port};

/// How long to wait for a name to resolve, as in etcd.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Pause before a name is looked up again, as in etcd.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Checks that both lists resolve to the same addresses. Retries names that do not resolve yet.
///
/// # Errors
/// The first difference, with etcd's message.
pub fn compare(ours: &[String], theirs: &[String]) -> Result<(), String> {
    compare_with_deadline(Instant::now() + TIMEOUT, ours, theirs)
}

/// Returns the index of the first list with the same addresses as `theirs`. Resolves names only if no list matches
/// textually.
pub fn position(lists: &[&[String]], theirs: &[String]) -> Option<usize> {
    let deadline = Instant::now() + TIMEOUT;
    let exact_match = lists.iter().position(|ours| normalize_all(ours) == normalize_all(theirs));
    exact_match.or_else(|| {
        lists.iter().position(|ours| compare_with_deadline(deadline, ours, theirs).is_ok())
    })
}

fn compare_with_deadline(
    deadline: Instant,
    ours: &[String],
    theirs: &[String],
) -> Result<(), String> {
    if ours.len() != theirs.len() {
        return Err(format!("len({}) != len({})", quoted(ours), quoted(theirs)));
    }
    if normalize_all(ours) == normalize_all(theirs) {
        return Ok(());
    }
    let resolved = |urls: &[String]| {
        let resolved = urls.iter().map(|url| resolve(url, deadline)).collect::<Result<_, _>>();
        resolved.map(sorted)
    };
    let ours = resolved(ours)?;
    let theirs = resolved(theirs)?;
    match ours.iter().zip(&theirs).find(|(left, right)| normalize(left) != normalize(right)) {
        Some((left, right)) => Err(format!("resolved urls: {left:?} != {right:?}")),
        None => Ok(()),
    }
}

fn normalize_all(urls: &[String]) -> Vec<String> {
    sorted(urls.iter().map(|url| normalize(url)).collect())
}

fn sorted(mut urls: Vec<String>) -> Vec<String> {
    urls.sort_by_cached_key(|url| normalize(url));
    urls
}

/// Formats a list of strings like Go.
fn quoted(texts: &[String]) -> String {
    let texts: Vec<String> = texts.iter().map(|text| format!("{text:?}")).collect();
    format!("[{}]", texts.join(" "))
}

/// Returns the scheme, host and port of an HTTP or HTTPS URL that has no other parts. Other URLs, such as those of Unix
/// sockets, are compared as text.
fn split_url(url: &str) -> Option<(&str, &str, &str)> {
    let UrlParts { scheme, rest, address, .. } = UrlParts::split(url);
    let (host, port) = split_host_port(address)?;
    (scheme.starts_with("http") && rest == address).then_some((scheme, host, port))
}

/// Normalizes a URL, so that equal addresses compare equal as strings. Also replaces `localhost` with its IP address,
/// whereas etcd resolves that name with a lookup.
fn normalize(url: &str) -> String {
    let Some((scheme, host, port)) = split_url(url) else { return url.to_owned() };
    let host = host.to_ascii_lowercase();
    match host.parse::<IpAddr>().map(|address| address.to_canonical()) {
        Ok(IpAddr::V6(address)) => format!("{scheme}://[{address}]:{port}"),
        Ok(IpAddr::V4(address)) => format!("{scheme}://{address}:{port}"),
        Err(_) if host == "localhost" => format!("{scheme}://127.0.0.1:{port}"),
        Err(_) => format!("{scheme}://{host}:{port}"),
    }
}

/// Replaces the host in a URL with its address, retrying the lookup until `deadline`.
fn resolve(url: &str, deadline: Instant) -> Result<String, String> {
    let Some((scheme, name, port)) = split_url(url) else { return Ok(url.to_owned()) };
    if name == "localhost" || name.parse::<IpAddr>().is_ok() {
        return Ok(url.to_owned());
    }
    let host = format!("{name}:{port}");
    loop {
        let error = match lookup(&name.replacen("%25", "%", 1), port) {
            Ok(address) => {
                tracing::info!(url, host, "resolved-addr" = %address, "resolved URL Host");
                return Ok(format!("{scheme}://{address}"));
            }
            Err(error) => error,
        };
        tracing::warn!(url, host, "retry-interval" = ?RETRY_INTERVAL, error = %error, "failed to resolve URL Host");
        if Instant::now() + RETRY_INTERVAL > deadline {
            return Err(format!("failed to resolve {url:?} ({error})"));
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}

fn lookup(name: &str, port: &str) -> io::Result<SocketAddr> {
    let port = port.parse().map_err(io::Error::other)?;
    let mut addresses = (name, port).to_socket_addrs()?;
    addresses.next().ok_or_else(|| io::ErrorKind::NotFound.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compared(ours: &[&str], theirs: &[&str]) -> Result<(), String> {
        let owned = |urls: &[&str]| urls.iter().map(|url| (*url).to_owned()).collect::<Vec<_>>();
        compare(&owned(ours), &owned(theirs))
    }

    #[test]
    fn equivalent_urls_compare_equal() {
        for (left, right) in [
            ("http://127.0.0.1:1", "http://localhost:1"),
            ("http://[::1]:1", "http://[0:0::1]:1"),
            ("https://[FE80::1%25eth0]:1", "https://[fe80::1%25eth0]:1"),
            // This name does not resolve, which shows that no lookup happens.
            ("http://VM.invalid:1", "http://vm.invalid:1"),
            ("unix://a:1", "unix://a:1"),
        ] {
            assert_eq!(compared(&[left], &[right]), Ok(()), "{left} {right}");
        }
        let a = "http://127.0.0.1:1";
        let b = "http://127.0.0.2:1";
        assert_eq!(compared(&[a, b], &[b, a]), Ok(()));
    }

    #[test]
    fn unresolvable_name_fails_before_the_deadline() {
        let deadline = Instant::now() + RETRY_INTERVAL / 2;
        // The invalid port makes the lookup fail without contacting a name server.
        let error = resolve("http://a:x", deadline).expect_err("the address is invalid");
        assert!(error.starts_with(r#"failed to resolve "http://a:x""#), "{error}");
    }

    #[test]
    fn url_mismatch_is_reported_with_etcd_messages() {
        for (ours, theirs, expected) in [
            (
                &["http://127.0.0.1:1"][..],
                &["http://127.0.0.1:2"][..],
                r#"resolved urls: "http://127.0.0.1:1" != "http://127.0.0.1:2""#,
            ),
            (
                &["http://a:1", "http://b:1"],
                &["http://a:1"],
                r#"len(["http://a:1" "http://b:1"]) != len(["http://a:1"])"#,
            ),
        ] {
            assert_eq!(compared(ours, theirs), Err(expected.to_owned()));
        }
    }
}
