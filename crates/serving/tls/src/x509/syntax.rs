//! The syntax of domains, e-mail addresses and URIs in certificates, as Go parses them. All input is ASCII.

use std::net::Ipv6Addr;

use super::rejection::{Malformed, require};

/// Whether the name is empty, or has only non-empty labels of visible characters.
pub(super) fn is_domain(name: &str) -> bool {
    let is_label =
        |label: &str| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_graphic());
    name.is_empty() || name.split('.').all(is_label)
}

/// An e-mail address of RFC 2821, in a form that can be compared.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Mailbox {
    /// The local part, with quotes and escapes removed.
    local: String,
    /// The domain, in lower case.
    pub(super) domain: String,
}

impl Mailbox {
    pub(super) fn parse(address: &str) -> Result<Self, Malformed> {
        let mut rest = address.strip_prefix('"').unwrap_or(address).chars();
        let is_quoted = address.starts_with('"');
        let fits_in_quotes = |letter: char| !matches!(letter, '\0' | '\n' | '\r');
        let mut local = String::new();
        loop {
            let letter = match rest.next().ok_or(Malformed)? {
                '"' if is_quoted => break require(rest.next() == Some('@'))?,
                '@' if !is_quoted => break require(local.split('.').all(|atom| !atom.is_empty()))?,
                '\\' => rest.next().ok_or(Malformed)?,
                letter if is_quoted && letter != '\t' => letter,
                letter if is_alphanumeric_or(letter, "!#$%&'*+-./=?^_`{|}~") => letter,
                _ => return Err(Malformed),
            };
            require(!is_quoted || fits_in_quotes(letter))?;
            local.push(letter);
        }
        require(is_domain(rest.as_str()) && !rest.as_str().contains('@'))?;
        Ok(Self { local, domain: rest.as_str().to_ascii_lowercase() })
    }
}

/// Validates a URI, and returns its host and port. The result is empty if the URI has no authority.
pub(super) fn uri_host(uri: &str) -> Result<String, Malformed> {
    let (uri, fragment) = uri.split_once('#').unwrap_or((uri, ""));
    require(
        !uri.contains(|letter: char| letter.is_ascii_control()) && has_valid_escapes(fragment),
    )?;
    let uri = uri.split_once('?').map_or(uri, |(before, _query)| before);
    let (scheme, rest) = match uri.split_once(':') {
        Some((scheme, rest)) if !scheme.contains('/') => {
            require(scheme.starts_with(|letter: char| letter.is_ascii_alphabetic()))?;
            require(consists_of(scheme, "+-."))?;
            if !rest.starts_with('/') {
                return Ok(String::new());
            }
            (scheme, rest)
        }
        _ => ("", uri),
    };
    require(has_valid_escapes(rest))?;
    let Some(rest) = rest.strip_prefix("//") else { return Ok(String::new()) };
    let authority = rest.split_once('/').map_or(rest, |(authority, _path)| authority);
    let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    require(consists_of(user, "!$%&'()*+,-.:;=@_~"))?;
    check_port_and_brackets(scheme, host)?;
    // Of the percent escapes that Go allows in a host, only `%25` yields a valid domain.
    require(host.split("%25").all(|part| consists_of(part, "!\"$&'()*+,-.:;<=>[]_~")))?;
    require(is_domain(host))?;
    Ok(host.replace("%25", "%"))
}

fn check_port_and_brackets(scheme: &str, host: &str) -> Result<(), Malformed> {
    let is_http = ["http", "https"].iter().any(|http| scheme.eq_ignore_ascii_case(http));
    let port = match host.rfind('[') {
        Some(0) => {
            let (literal, port) = host[1..].rsplit_once(']').ok_or(Malformed)?;
            let address = literal.split_once("%25").filter(|(_, zone)| !zone.is_empty());
            require(address.map_or(literal, |(address, _)| address).parse::<Ipv6Addr>().is_ok())?;
            port
        }
        Some(_) => return Err(Malformed),
        None if is_http => host.find(':').map_or("", |colon| &host[colon..]),
        None => host.rfind(':').map_or("", |colon| &host[colon..]),
    };
    let is_number = |digits: &str| digits.bytes().all(|byte| byte.is_ascii_digit());
    require(port.is_empty() || port.strip_prefix(':').is_some_and(is_number))
}

fn has_valid_escapes(text: &str) -> bool {
    let is_hex = |digits: &str| digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    text.split('%').skip(1).all(|escaped| escaped.get(..2).is_some_and(is_hex))
}

fn consists_of(text: &str, others: &str) -> bool {
    text.chars().all(|letter| is_alphanumeric_or(letter, others))
}

fn is_alphanumeric_or(letter: char, others: &str) -> bool {
    letter.is_ascii_alphanumeric() || others.contains(letter)
}
