//! Reads a profile from the AWS config and credentials files.
//!
//! The syntax follows Python's `configparser`, with one level of nested settings. A malformed line is an error, because
//! it might specify the backup's location. The AWS parser for Rust is only available with large parts of the SDK.

use std::collections::BTreeMap;
use std::path::Path;

use super::variables::Variables;

/// Maximum size of a config file. Larger files are rejected.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// Maps section names to their settings. Nested settings have dotted names such as `s3.endpoint_url`.
type Sections = BTreeMap<String, Variables>;

/// Returns the selected profile's name and settings, including its `services` section. A missing profile is an error
/// unless it is `default`.
pub(super) fn read_profile(env: &Variables) -> Result<(String, Variables), String> {
    let name =
        env.get("AWS_PROFILE").or(env.get("AWS_DEFAULT_PROFILE")).map_or("default", String::as_str);
    let home = env.get("HOME").map_or("", String::as_str);
    let file = |variable, usual| {
        let path = env.get(variable).map_or(usual, String::as_str);
        path.strip_prefix("~/").map_or(path.to_owned(), |rest| format!("{home}/{rest}"))
    };
    let files = [
        file("AWS_CONFIG_FILE", "~/.aws/config"),
        file("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials"),
    ];
    let mut profile = None::<Variables>;
    let mut others = Sections::new();
    for path in &files {
        if path.contains('$') && !Path::new(path).exists() {
            return Err(format!(
                "cannot read the profile {name:?}: {path}: variables in a path are not supported"
            ));
        }
        let mut sections = read_file(Path::new(path))
            .map_err(|reason| format!("cannot read the profile {name:?}: {path}: {reason}"))?;
        let inherited = sections.get("DEFAULT").cloned().unwrap_or_default();
        for found in [name, &format!("profile {name}")]
            .into_iter()
            .filter_map(|title| sections.remove(title))
        {
            profile.get_or_insert_default().extend(inherited.clone().into_iter().chain(found));
        }
        others.extend(sections);
    }
    if profile.is_none() && name != "default" {
        return Err(format!("AWS_PROFILE: there is no profile {name:?} in {}", files.join(" or ")));
    }
    let mut profile = profile.unwrap_or_default();
    if let Some(services) = profile.remove("services") {
        let section = others.remove(&format!("services {services}"));
        profile.extend(section.ok_or_else(|| {
            format!("the profile {name:?} needs the section [services {services}]")
        })?);
    }
    Ok((name.to_owned(), profile))
}

/// Reads the sections of a config file. The tools of AWS and Azure use the same syntax.
pub(super) fn read_file(path: &Path) -> Result<Sections, String> {
    // A service may have no access to its home directory. The AWS tools treat the file as absent in that case.
    let Some(file) = path.metadata().ok().filter(std::fs::Metadata::is_file) else {
        return Ok(Sections::new());
    };
    if file.len() > FILE_BYTES_MAX {
        return Err("the file is too large".to_owned());
    }
    let bytes = std::fs::read(path).map_err(|error| error.to_string())?;
    // Do not quote the line, which may contain a secret.
    parse_sections(&encoding_rs::UTF_8.decode(&bytes).0).map_err(|line| {
        format!("line {line} is neither a [section] nor a setting inside a section")
    })
}

/// On failure, returns the number of the malformed line.
fn parse_sections(text: &str) -> Result<Sections, usize> {
    let mut all = Sections::new();
    let mut title = None;
    // The name and indentation of the last setting without a value, which is the parent of any nested settings.
    let mut parent: Option<(String, usize)> = None;
    for (number, raw_line) in (1usize..).zip(text.lines()) {
        let line = raw_line.trim();
        let indent = raw_line.len() - raw_line.trim_start().len();
        if line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }
        if let Some(rest) = line.strip_prefix('[') {
            let words = rest.split_once(']').ok_or(number)?.0.replace(['"', '\''], "");
            let name = words.split_whitespace().collect::<Vec<_>>().join(" ");
            all.entry(name.clone()).or_default();
            title = Some(name);
            parent = None;
            continue;
        }
        let section = title.as_ref().and_then(|title| all.get_mut(title)).ok_or(number)?;
        let (key, value) = line.split_once(['=', ':']).ok_or(number)?;
        let key = key.trim().to_lowercase();
        let value = value.trim().to_owned();
        if key.contains(char::is_whitespace) {
            return Err(number);
        }
        parent = parent.filter(|(_, outer)| indent > *outer);
        match &parent {
            None if value.is_empty() => parent = Some((key, indent)),
            None => drop(section.insert(key, value)),
            Some(_) if value.is_empty() => {}
            Some((service, _)) => drop(section.insert(format!("{service}.{key}"), value)),
        }
    }
    Ok(all)
}
