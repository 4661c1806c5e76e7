//! Flags for connecting to a cluster. The flags and their `ETCDCTL_...` variables are the same as etcdctl's.
//!
//! An invalid value fails the command here, with an error that names the flag.

use std::panic::resume_unwind;
use std::path::PathBuf;
use std::time::Duration;

use etched_client::endpoint::Endpoint;
use etched_client::srv::clients::find_client_urls;
use etched_client::{Channel, Client, ClientConfig, Timeouts};
use etched_command_line::cobra::{Flag, FlagSpec, ParsedArguments};
use etched_command_line::flags;
use etched_command_line::go_values::{GoDuration, parse_bool};
use etched_keys::Connection;
use etched_tls::TlsInfo;

use crate::usage::concat_flags;
use crate::{Failure, sanitize};

/// etcdctl's default.
const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";

flags! {
    /// The flags that locate the cluster.
    const LOCATION;

    ENDPOINTS = "endpoints", Vec<String>, "",
        "Client addresses of the cluster, separated by commas (default: 127.0.0.1:2379, except for backup verify)";
    DOMAIN = "discovery-srv", String, "", "DNS domain whose SRV records list the endpoints";
    SERVICE = "discovery-srv-name", String, "",
        "With --discovery-srv: suffix to append to the SRV service names";
}

flags! {
    /// TLS, login and timeout flags, for commands that take their endpoints from another flag.
    pub(crate) const CONNECTION;

    CA = "cacert", String, "", "File of CA certificates used to verify the server";
    CERT = "cert", String, "", "Client certificate file to present to the server";
    KEY = "key", String, "", "Private key file for --cert";
    SKIP_VERIFY = "insecure-skip-tls-verify", bool, "",
        "Accept any server certificate; this is insecure, so use it only in tests";
    INSECURE = "insecure-transport", bool, "",
        "Set to false to use TLS for endpoints without a scheme, even without --cacert or --cert";
    USER = "user", String, "", "User to log in as, written as NAME or NAME:PASSWORD";
    PASSWORD = "password", String, "",
        "Password for --user. Prefer ETCDCTL_PASSWORD, because other users of this machine can see command lines";
    DIAL_TIMEOUT = "dial-timeout", GoDuration, "",
        "Timeout for establishing a connection (default 5s)";
    COMMAND_TIMEOUT = "command-timeout", GoDuration, "",
        "Timeout for a short request (default 10s, or 30s in the console and for keys)";
    KEEPALIVE_TIME = "keepalive-time", GoDuration, "",
        "Interval between keepalive pings, at least 10s (default 10s)";
    KEEPALIVE_TIMEOUT = "keepalive-timeout", GoDuration, "",
        "Timeout for the response to a keepalive ping (default 30s)";
}

pub(crate) const FLAGS: [FlagSpec; 14] = concat_flags(&[&LOCATION, &CONNECTION]);

/// Returns the client configuration from the flags, falling back to etcdctl's default endpoint.
pub(crate) fn client_config(args: &ParsedArguments) -> Result<ClientConfig, Failure> {
    explicit_client_config(args)?
        .map_or_else(|| client_config_for(args, ENDPOINTS.name, DEFAULT_ENDPOINT), Ok)
}

/// Connects to any member of the cluster that the flags specify, logs in, and runs `work`.
pub(crate) fn with_cluster<T>(
    args: &ParsedArguments,
    work: impl AsyncFnOnce(&Client, &Channel) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let client = Client::new(&client_config(args)?);
    let client = client.map_err(|error| Failure::Failed(error.to_string()))?;
    let done =
        etched_backup::block_on(async { work(&client, &client.connect_to_any().await?).await });
    done.map_err(|error| Failure::Failed(error.to_string()))?
}

/// Prepares a connection for reading and writing keys.
pub(crate) fn connection(args: &ParsedArguments) -> Result<Connection, Failure> {
    // Looking up SRV records starts a runtime, which a thread that already runs one cannot do.
    let config = std::thread::scope(|scope| scope.spawn(|| client_config(args)).join());
    let client = Client::new(&config.unwrap_or_else(|panic| resume_unwind(panic))?);
    Ok(Connection::new(client.map_err(|error| Failure::Failed(error.to_string()))?))
}

/// Returns the client configuration from the flags, or `None` if they specify no endpoints.
pub(crate) fn explicit_client_config(
    args: &ParsedArguments,
) -> Result<Option<ClientConfig>, Failure> {
    let endpoints = args.get(&ENDPOINTS);
    let domain = value(args, &DOMAIN);
    if !endpoints.is_empty() && !args.text(&DOMAIN).is_empty() {
        return Err(flag_error(DOMAIN.name, "it cannot be used together with --endpoints"));
    }
    if domain.is_empty() || !endpoints.is_empty() {
        let endpoints =
            if endpoints.is_empty() { variable(&ENDPOINTS) } else { Some(endpoints.join(",")) };
        return endpoints.map(|list| client_config_for(args, ENDPOINTS.name, &list)).transpose();
    }
    let found = etched_backup::block_on(find_client_urls(&domain, &value(args, &SERVICE)));
    let found = found.unwrap_or_else(|error| Err(error.to_string()));
    let found = found.map_err(|error| Failure::Failed(format!("--{}: {error}", DOMAIN.name)))?;
    let mut urls: Vec<String> = found.into_iter().map(|found| found.url).collect();
    // An SRV record must not be able to disable TLS.
    if urls.iter().any(|url| url.starts_with("https:")) || !value(args, &CA).is_empty() {
        urls.retain(|url| url.starts_with("https:"));
    }
    client_config_for(args, DOMAIN.name, &urls.join(",")).map(Some)
}

/// Builds the client configuration for these endpoints. `source` is the name of the flag that they came from.
pub(crate) fn client_config_for(
    args: &ParsedArguments,
    source: &str,
    endpoints: &str,
) -> Result<ClientConfig, Failure> {
    let endpoints: Vec<&str> = endpoints.split(',').filter(|text| !text.is_empty()).collect();
    if endpoints.is_empty() {
        return Err(flag_error(source, "no endpoint was specified"));
    }
    for text in &endpoints {
        // A URL may contain a password.
        let redacted = text.rsplit('@').next().unwrap_or(text);
        let invalid =
            |reason| flag_error(source, &format!("{redacted:?} is not a valid endpoint: {reason}"));
        Endpoint::check(text).map_err(invalid)?;
    }
    // An empty value from an unset shell variable must not disable TLS.
    let is_empty = |flag: &Flag<String>| args.has(flag) && value(args, flag).is_empty();
    if let Some(flag) = [CA, CERT, KEY].into_iter().find(is_empty)
        && endpoints.iter().any(|text| !text.contains("://"))
    {
        return Err(flag_error(
            flag.name,
            "the value is empty; to connect without TLS, prefix each endpoint with http://",
        ));
    }
    let skip_verify = switch(args, &SKIP_VERIFY)?.unwrap_or(false);
    let defaults = Timeouts::default();
    Ok(ClientConfig {
        endpoints: endpoints.into_iter().map(str::to_owned).collect(),
        tls: tls(args, skip_verify)?,
        skip_verify,
        needs_tls: switch(args, &INSECURE)? == Some(false),
        user: user(args)?,
        timeouts: Timeouts {
            dial: duration(args, &DIAL_TIMEOUT)?.unwrap_or(defaults.dial),
            command: duration(args, &COMMAND_TIMEOUT)?,
            // etcd disconnects clients that ping more often.
            keepalive: duration(args, &KEEPALIVE_TIME)?.unwrap_or_default().max(defaults.keepalive),
            keepalive_timeout: duration(args, &KEEPALIVE_TIMEOUT)?
                .unwrap_or(defaults.keepalive_timeout),
        },
    })
}

fn flag_error(flag: &str, reason: &str) -> Failure {
    Failure::BadArguments(format!("--{flag}: {reason}"))
}

/// Returns the value of a flag's `ETCDCTL_` environment variable, unless it is empty.
fn variable(flag: &FlagSpec) -> Option<String> {
    let name = format!("ETCDCTL_{}", flag.name.to_uppercase().replace('-', "_"));
    std::env::var(name).ok().filter(|text| !text.is_empty())
}

/// Returns a flag's value, falling back to its variable.
fn value(args: &ParsedArguments, flag: &Flag<String>) -> String {
    match args.text(flag) {
        "" => variable(flag).unwrap_or_default(),
        text => text.to_owned(),
    }
}

fn switch(args: &ParsedArguments, flag: &Flag<bool>) -> Result<Option<bool>, Failure> {
    match (args.explicit(flag), variable(flag)) {
        (None, Some(text)) => parse_bool(&text)
            .map(Some)
            .map_err(|_| flag_error(flag.name, &format!("{text:?} is neither true nor false"))),
        (value, _) => Ok(value),
    }
}

/// Returns `None` if the duration is unset or zero.
fn duration(args: &ParsedArguments, flag: &Flag<GoDuration>) -> Result<Option<Duration>, Failure> {
    let value = match (args.explicit(flag), variable(flag)) {
        (None, Some(text)) => {
            GoDuration::parse(&text).map_err(|error| flag_error(flag.name, &error.0))?
        }
        (value, _) => value.unwrap_or_default(),
    };
    let nanos = u64::try_from(value.0)
        .map_err(|_| flag_error(flag.name, "the duration must not be negative"))?;
    Ok((nanos > 0).then(|| Duration::from_nanos(nanos)))
}

/// Returns the TLS files after checking that they are usable.
fn tls(args: &ParsedArguments, skip_verify: bool) -> Result<TlsInfo, Failure> {
    let file = |flag| Some(value(args, flag)).filter(|path| !path.is_empty()).map(PathBuf::from);
    let ca = TlsInfo { trusted_ca_file: file(&CA), ..TlsInfo::default() };
    let all = TlsInfo { cert_file: file(&CERT), key_file: file(&KEY), ..ca.clone() };
    let mut skipped = Vec::new();
    for (flags, tls) in [("--cacert", ca), ("--cert and --key", all.clone())] {
        if tls != TlsInfo::default() {
            let client = Client::new(&ClientConfig { tls, skip_verify, ..ClientConfig::default() });
            let usable = client
                .and_then(|client| client.tls().config().map(|_| client.tls().skipped_parts()));
            skipped = usable.map_err(|error| Failure::Failed(format!("{flags}: {error}")))?;
        }
    }
    for part in skipped {
        sanitize::note(&format!("ignoring a part of {part}"));
    }
    Ok(all)
}

/// Returns the user name and password, parsed as etcdctl does.
fn user(args: &ParsedArguments) -> Result<Option<(String, String)>, Failure> {
    let user = value(args, &USER);
    let password = value(args, &PASSWORD);
    let has_flag = !args.text(&PASSWORD).is_empty();
    let (name, password) = match user.split_once(':') {
        _ if user.is_empty() => return Ok(None),
        Some((name, password)) if !has_flag => (name, password.to_owned()),
        _ => (&*user, password),
    };
    if password.is_empty() {
        let text = "--user needs a password: specify it as NAME:PASSWORD, in --password or in ETCDCTL_PASSWORD";
        return Err(Failure::BadArguments(text.to_owned()));
    }
    Ok(Some((name.to_owned(), password)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_line(line: &str) -> Result<ClientConfig, Failure> {
        let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        client_config(&ParsedArguments::parse(&words, &FLAGS).unwrap())
    }

    #[test]
    fn flags_and_default_endpoint_match_etcdctl() {
        assert_eq!(parse_line("").unwrap().endpoints, ["127.0.0.1:2379"]);
        let access =
            parse_line("--endpoints a:1,b:2 --user root:a:b --command-timeout 1m").unwrap();
        assert_eq!(access.endpoints, ["a:1", "b:2"]);
        assert_eq!(access.user, Some(("root".to_owned(), "a:b".to_owned())));
        assert_eq!(access.timeouts.command, Some(Duration::from_secs(60)));
        let root = parse_line("--user root --password x --insecure-transport=false").unwrap();
        assert!(root.needs_tls && root.user == Some(("root".to_owned(), "x".to_owned())));
    }

    #[test]
    fn invalid_flag_error_names_the_flag() {
        for (line, flag) in [
            ("--user root", "--user"),
            ("--endpoints htps://a:1", "--endpoints"),
            ("--cacert missing.pem", "--cacert"),
            ("--cert missing.pem --key missing.key", "--cert and --key"),
            ("--key missing.key", "--cert and --key"),
            ("--cacert=", "--cacert"),
            ("--cert= --key=", "--cert"),
            ("--dial-timeout -1s", "--dial-timeout"),
        ] {
            let message = parse_line(line).unwrap_err().to_string();
            assert!(message.starts_with(&format!("Error: {flag}")), "{line}: {message}");
        }
    }
}
