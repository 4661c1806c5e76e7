//! Parses `--auth-token`: a token type followed by comma-separated `name=value` options.

use std::path::PathBuf;
use std::time::Duration;

use tracing::warn;

use etched_authentication::{JwtOptions, TokenKind};
use etched_command_line::go_values::GoDuration;

/// The default TTL of a JWT.
const TTL_DEFAULT: Duration = Duration::from_secs(5 * 60);

/// Parses the flag's value. Returns `None` if it is invalid.
pub(super) fn parse(text: &str) -> Option<TokenKind> {
    let mut parts = text.split(',');
    let kind = parts.next().unwrap_or_default();
    let mut options = Vec::new();
    for part in parts {
        let (name, value) = part.split_once('=')?;
        if value.contains('=') || options.iter().any(|(option, _)| *option == name) {
            return None;
        }
        options.push((name, value));
    }
    match kind {
        "" => Some(TokenKind::Off),
        "simple" => Some(TokenKind::Simple),
        "jwt" => jwt(&options),
        _ => None,
    }
}

fn jwt(options: &[(&str, &str)]) -> Option<TokenKind> {
    let option = |name| {
        let found = options.iter().find(|(option, _)| *option == name);
        found.map(|(_, value)| *value).filter(|value| !value.is_empty())
    };
    let known_options = ["sign-method", "pub-key", "priv-key", "ttl"];
    let unknown: Vec<&str> = options
        .iter()
        .map(|(name, _)| *name)
        .filter(|name| !known_options.contains(name))
        .collect();
    if !unknown.is_empty() {
        warn!(keys = ?unknown, "unknown JWT options");
    }
    let ttl = match option("ttl").map(GoDuration::parse) {
        None => TTL_DEFAULT,
        Some(Ok(ttl)) => ttl.to_duration(),
        Some(Err(_)) => return None,
    };
    Some(TokenKind::Jwt(JwtOptions {
        sign_method: option("sign-method").unwrap_or_default().to_owned(),
        public_key: option("pub-key").map(PathBuf::from),
        private_key: option("priv-key").map(PathBuf::from),
        ttl,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auth_token_types_and_options_are_parsed_as_in_etcd() {
        assert_eq!(parse(""), Some(TokenKind::Off));
        assert_eq!(parse("simple"), Some(TokenKind::Simple));
        assert_eq!(parse("simple,x=y"), Some(TokenKind::Simple));
        let all_options = "jwt,pub-key=/a,priv-key=/b,sign-method=RS256,ttl=1h30m";
        let expected = Some(TokenKind::Jwt(JwtOptions {
            sign_method: "RS256".to_owned(),
            public_key: Some("/a".into()),
            private_key: Some("/b".into()),
            ttl: Duration::from_secs(5400),
        }));
        assert_eq!(parse(all_options), expected);
        let Some(TokenKind::Jwt(JwtOptions { ttl, public_key, .. })) =
            parse("jwt,sign-method=HS256,pub-key=,ttl=")
        else {
            panic!("expected a JWT token")
        };
        assert_eq!((ttl, public_key), (TTL_DEFAULT, None));
    }

    #[test]
    fn invalid_auth_token_settings_are_rejected() {
        for text in [
            "paseto",
            "simple,x",
            "jwt,sign-method=a=b",
            "jwt,ttl=1m,ttl=2m",
            "jwt,ttl=soon",
            "jwt,",
            " simple",
        ] {
            assert_eq!(parse(text), None, "{text:?}");
        }
    }
}
