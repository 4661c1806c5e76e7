//! `etchedutl console`: a page that shows the data of a running cluster.
//!
//! The flags, and the variables `ETCDCTL_...` that stand for them, are etcdctl's. So a shell that is set up for etcdctl
//! needs no flags here.

use std::io::Write as _;
use std::path::PathBuf;

use etched::cobra::{Flag, Kind, ParsedArguments};
use etched_console::{Settings, run as serve};
use etched_server::TlsInfo;

use crate::Failure;

const fn flag(name: &'static str, kind: Kind, help: &'static str) -> Flag {
    Flag { name, short: None, kind, default: "", help }
}

/// etcdctl's default.
const LOCAL: &str = "127.0.0.1:2379";
const ENDPOINTS: Flag = flag("endpoints", Kind::Texts, "gRPC endpoints (default 127.0.0.1:2379)");
const CA: Flag = flag(
    "cacert",
    Kind::Text,
    "verify certificates of TLS-enabled secure servers using this CA bundle",
);
const CERT: Flag =
    flag("cert", Kind::Text, "identify secure client using this TLS certificate file");
const KEY: Flag = flag("key", Kind::Text, "identify secure client using this TLS key file");
const SKIP_VERIFY: Flag = flag(
    "insecure-skip-tls-verify",
    Kind::Switch,
    "do not check the server's certificate (only for tests)",
);
const USER: Flag = flag("user", Kind::Text, "username[:password] for authentication");
const PASSWORD: Flag = flag(
    "password",
    Kind::Text,
    "password of --user. Use ETCDCTL_PASSWORD instead, so that other users of this machine cannot see it",
);
const PORT: Flag =
    flag("port", Kind::Number32, "port of the page on 127.0.0.1 (default any free port)");
const BACKUP: Flag = flag(
    "backup",
    Kind::Text,
    "place of a backup of the cluster, to show compacted revisions too: a folder, or s3://, gs:// or az://",
);
const WRITE: Flag = flag("write", Kind::Switch, "allow the page to change and delete keys");

/// The command's flags.
pub(crate) const FLAGS: [Flag; 10] =
    [BACKUP, CA, CERT, ENDPOINTS, KEY, PASSWORD, PORT, SKIP_VERIFY, USER, WRITE];

/// Serves the page until the process ends.
///
/// # Errors
/// [`Failure`].
pub(crate) fn run(given: &ParsedArguments) -> Result<String, Failure> {
    let settings = settings(given)?;
    let mode = if settings.may_write {
        "Its page can change and delete keys, after a confirmation."
    } else {
        "Its page cannot change anything. --write would allow it."
    };
    let place = settings.endpoints.join(",");
    println!("This console shows the cluster at {place}. {mode}\nPress Ctrl-C to end it.\n");
    // The reader may close the output after the first address. The console goes on.
    let tell = |address: &str| {
        let text = "Open this address in a browser. It works once:";
        _ = writeln!(std::io::stdout(), "{text}\n  {address}");
    };
    let ended = serve(&settings, tell);
    let reason = ended.map_or_else(|error| error.to_string(), |()| "it has ended".to_owned());
    Err(Failure::Failed(format!("cannot show the cluster at {place}: {reason}")))
}

fn settings(given: &ParsedArguments) -> Result<Settings, Failure> {
    let file = |flag| Some(value(given, flag)).filter(|path| !path.is_empty()).map(PathBuf::from);
    let endpoints = Some(value(given, &ENDPOINTS)).filter(|text| !text.is_empty());
    let port = Some(given.text(&PORT)).filter(|text| !text.is_empty()).unwrap_or("0");
    let port = port.parse().map_err(|_| Failure::BadArguments(format!("{port} is no port")))?;
    Ok(Settings {
        endpoints: endpoints.as_deref().unwrap_or(LOCAL).split(',').map(str::to_owned).collect(),
        tls: TlsInfo {
            cert_file: file(&CERT),
            key_file: file(&KEY),
            trusted_ca_file: file(&CA),
            ..TlsInfo::default()
        },
        skip_verify: value(given, &SKIP_VERIFY) == "true",
        user: user(given)?,
        backup: Some(given.text(&BACKUP)).filter(|place| !place.is_empty()).map(str::to_owned),
        may_write: given.is_on(WRITE.name),
        port,
    })
}

/// The value of a flag, or of etcdctl's variable for it.
fn value(given: &ParsedArguments, flag: &Flag) -> String {
    let variable = || format!("ETCDCTL_{}", flag.name.to_uppercase().replace('-', "_"));
    match given.text(flag) {
        "" => std::env::var(variable()).unwrap_or_default(),
        text => text.to_owned(),
    }
}

/// Name and password, as etcdctl takes them.
fn user(given: &ParsedArguments) -> Result<Option<(String, String)>, Failure> {
    let (user, password) = (value(given, &USER), value(given, &PASSWORD));
    let (name, password) = match user.split_once(':') {
        _ if user.is_empty() => return Ok(None),
        Some((name, password)) if given.text(&PASSWORD).is_empty() => (name, password.to_owned()),
        _ => (&*user, password),
    };
    if password.is_empty() {
        let text = "--user needs a password: give it as NAME:PASSWORD, in --password or in ETCDCTL_PASSWORD";
        return Err(Failure::BadArguments(text.to_owned()));
    }
    Ok(Some((name.to_owned(), password)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(line: &str) -> Result<Settings, Failure> {
        let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        settings(&ParsedArguments::parse(&words, &FLAGS).unwrap())
    }

    #[test]
    fn the_flags_are_those_of_etcdctl() {
        let settings = of("--endpoints a:1,b:2 --cacert ca --user root:a:b --port 8000").unwrap();
        assert_eq!(settings.endpoints, ["a:1", "b:2"]);
        assert_eq!(settings.tls.trusted_ca_file, Some("ca".into()));
        assert_eq!(settings.user, Some(("root".to_owned(), "a:b".to_owned())));
        assert!(!settings.may_write && settings.port == 8000);
        let root = of("--user root --password x --write").unwrap();
        assert!(root.may_write && root.user == Some(("root".to_owned(), "x".to_owned())));
        assert!(of("--user root").is_err() && of("--port 70000").is_err());
    }
}
