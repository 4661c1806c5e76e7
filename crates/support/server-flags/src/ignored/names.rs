//! Finds the setting that a variable or a config file key stands for, although it is misplaced, misspelled or obsolete.

use etched_command_line::spelling::nearest;

use crate::flags::{self, Flag, old_etcd};

const SECTIONS: [&str; 2] = ["client-transport-security", "peer-transport-security"];

#[derive(Debug, Clone, Copy)]
pub(super) enum Setting {
    Flag(&'static Flag),
    /// Has only variables.
    RootPassword,
    /// The common names that client certificates may have. Has only a key.
    ClientNames,
}

/// Returns the setting of a variable whose name begins with `ETCD_` or `ETCHED_`, in any case.
pub(super) fn of_variable(variable: &str) -> Option<Setting> {
    let name = dashed(variable);
    let name = name.strip_prefix("etcd-").or_else(|| name.strip_prefix("etched-"))?;
    // `old_etcd_settings` handles the names of older releases.
    if old_etcd::successor(name).is_some() {
        return None;
    }
    // Bitnami's image turns variables with the prefix `ETCD_CFG_` into a config file.
    let name = name.trim_start_matches("cfg-").trim_start_matches("experimental-");
    // Other programs share the environment, so only a flag's full name may be misspelled.
    exact(name).or_else(|| misspelled(name, full_names()))
}

/// Returns the setting of the key at `path`. The innermost section that names a side decides between the client port
/// and the peer port.
pub(super) fn of_key(path: &[String]) -> Option<Setting> {
    let mut sections: Vec<_> = path.iter().flat_map(|name| name.split('.')).map(dashed).collect();
    let key = sections.pop()?;
    let key = key.trim_start_matches("etcd-").trim_start_matches("experimental-");
    let is_in = |word| sections.iter().any(|section| section.contains(word));
    let side = if is_in("discovery") && !is_in("transport") {
        "discovery"
    } else {
        sections.iter().rev().find_map(|section| side_of(section)).unwrap_or_default()
    };
    let qualified = format!("{side}-{key}");
    let names = match side {
        "discovery" => return exact(&qualified),
        "client" if nearest(key, ["allowed-cn"]).is_some() => return Some(Setting::ClientNames),
        "peer" => [qualified.as_str(), key],
        // In the client section, `cert-file` is not the flag `--client-cert-file`.
        _ => [key, qualified.as_str()],
    };
    let all_names = || full_names().chain(other_names());
    names.into_iter().find_map(|name| exact(name).or_else(|| misspelled(name, all_names())))
}

fn side_of(section: &str) -> Option<&'static str> {
    let section = nearest(section, SECTIONS).unwrap_or(section);
    ["peer", "client"].into_iter().find(|side| section.contains(side))
}

fn exact(name: &str) -> Option<Setting> {
    let name = squashed(name);
    let mut all_names = full_names().chain(other_names());
    all_names.find(|(known, _)| squashed(known) == name).map(|(_, setting)| setting)
}

fn misspelled(name: &str, known: impl Iterator<Item = (String, Setting)>) -> Option<Setting> {
    let known: Vec<_> = known.collect();
    let meant = nearest(name, known.iter().map(|(name, _)| name.as_str()))?;
    known.iter().find(|(name, _)| name == meant).map(|(_, setting)| *setting)
}

/// Includes the harmless flags, so that their misspellings are not taken for those of a similar security flag.
fn full_names() -> impl Iterator<Item = (String, Setting)> {
    let without_flag = [
        ("root-password", Setting::RootPassword),
        ("root-password-file", Setting::RootPassword),
        ("client-cert-allowed-cn", Setting::ClientNames),
    ];
    let flags = flags::all().map(|flag| (flag.name, Setting::Flag(flag)));
    flags.chain(without_flag).map(|(name, setting)| (name.to_owned(), setting))
}

/// The names that a setting has in a section, in etcd's structures or before etcd 3.4, with and without its side.
fn other_names() -> impl Iterator<Item = (String, Setting)> {
    let both_sides = [
        ("ca-file", "trusted-ca-file", "peer-trusted-ca-file"),
        ("trusted-ca-file", "trusted-ca-file", "peer-trusted-ca-file"),
        ("crl-file", "client-crl-file", "peer-crl-file"),
        ("cert-auth", "client-cert-auth", "peer-client-cert-auth"),
        ("auto-tls", "auto-tls", "peer-auto-tls"),
        ("allowed-hostname", "client-cert-allowed-hostname", "peer-cert-allowed-hostname"),
    ];
    let names = both_sides.into_iter().flat_map(|(name, client, peer)| {
        [
            (name.to_owned(), client),
            (format!("client-{name}"), client),
            (format!("peer-{name}"), peer),
        ]
    });
    let of_peers =
        ["allowed-cn", "peer-allowed-cn"].map(|name| (name.to_owned(), "peer-cert-allowed-cn"));
    names.chain(of_peers).filter_map(|(name, flag)| Some((name, Setting::Flag(flags::find(flag)?))))
}

/// Writes a name like that of a flag, without the dashes, spaces or byte order mark around it.
fn dashed(name: &str) -> String {
    let name = name.trim_matches(|letter: char| !letter.is_ascii_alphanumeric());
    name.to_ascii_lowercase().replace('_', "-")
}

/// Removes all separators, so that `certFile` equals `cert-file`.
fn squashed(name: &str) -> String {
    name.chars().filter(char::is_ascii_alphanumeric).collect()
}
