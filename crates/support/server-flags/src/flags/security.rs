//! Flags of the group "Security".

use super::{Flag, Group, Kind};

pub(super) const SECURITY: &[Flag] = &[
    Flag::new(Group::Security, "cert-file", Kind::Text, "", "Server certificate file for client connections.")
        .yaml("client-transport-security.cert-file"),
    Flag::new(Group::Security, "key-file", Kind::Text, "", "Private key file for --cert-file.")
        .yaml("client-transport-security.key-file"),
    Flag::new(
        Group::Security,
        "client-cert-file",
        Kind::Text,
        "",
        "Certificate file to use instead of --cert-file when this server connects to itself.",
    )
    .yaml("client-transport-security.client-cert-file")
    .no_effect("the file is validated, but etched never connects to itself"),
    Flag::new(Group::Security, "client-key-file", Kind::Text, "", "Private key file for --client-cert-file.")
        .yaml("client-transport-security.client-key-file")
        .no_effect("the file is validated, but etched never connects to itself"),
    Flag::new(
        Group::Security,
        "client-cert-auth",
        Kind::Bool,
        "false",
        "Require clients to present a certificate signed by a trusted CA.",
    )
    .yaml("client-transport-security.client-cert-auth"),
    Flag::new(
        Group::Security,
        "client-crl-file",
        Kind::Text,
        "",
        "File that lists revoked client certificates (CRL).",
    ),
    Flag::new(
        Group::Security,
        "client-cert-allowed-hostname",
        Kind::TextList,
        "",
        "Comma-separated host names. A client certificate must be valid for one of them.",
    )
    .yaml("client-transport-security.allowed-hostname"),
    Flag::new(Group::Security, "trusted-ca-file", Kind::Text, "", "File of CA certificates used to verify clients.")
        .yaml("client-transport-security.trusted-ca-file"),
    Flag::new(
        Group::Security,
        "auto-tls",
        Kind::Bool,
        "false",
        "Generate a self-signed certificate for client connections.",
    )
    .yaml("client-transport-security.auto-tls"),
    Flag::new(Group::Security, "peer-cert-file", Kind::Text, "", "Certificate file for connections between members.")
        .yaml("peer-transport-security.cert-file"),
    Flag::new(Group::Security, "peer-key-file", Kind::Text, "", "Private key file for --peer-cert-file.")
        .yaml("peer-transport-security.key-file"),
    Flag::new(
        Group::Security,
        "peer-client-cert-file",
        Kind::Text,
        "",
        "Certificate file to use instead of --peer-cert-file when connecting to other members.",
    )
    .yaml("peer-transport-security.client-cert-file"),
    Flag::new(
        Group::Security,
        "peer-client-key-file",
        Kind::Text,
        "",
        "Private key file for --peer-client-cert-file.",
    )
    .yaml("peer-transport-security.client-key-file"),
    Flag::new(
        Group::Security,
        "peer-client-cert-auth",
        Kind::Bool,
        "false",
        "Require other members to present a certificate signed by a trusted CA.",
    )
    .yaml("peer-transport-security.client-cert-auth"),
    Flag::new(
        Group::Security,
        "peer-trusted-ca-file",
        Kind::Text,
        "",
        "File of CA certificates used to verify other members.",
    )
    .yaml("peer-transport-security.trusted-ca-file"),
    Flag::new(
        Group::Security,
        "peer-auto-tls",
        Kind::Bool,
        "false",
        "Generate a self-signed certificate for connections between members.",
    )
    .yaml("peer-transport-security.auto-tls"),
    Flag::new(
        Group::Security,
        "self-signed-cert-validity",
        Kind::Unsigned,
        "1",
        "Number of years for which a generated self-signed certificate is valid.",
    )
    .yaml("self-signed-cert-validity"),
    Flag::new(
        Group::Security,
        "peer-crl-file",
        Kind::Text,
        "",
        "File that lists revoked peer certificates (CRL).",
    ),
    Flag::new(
        Group::Security,
        "peer-cert-allowed-cn",
        Kind::TextList,
        "",
        "Comma-separated common names. A peer certificate must have one of them.",
    )
    .yaml("peer-transport-security.allowed-cn"),
    Flag::new(
        Group::Security,
        "peer-cert-allowed-hostname",
        Kind::TextList,
        "",
        "Comma-separated host names. A peer certificate must be valid for one of them.",
    )
    .yaml("peer-transport-security.allowed-hostname"),
    Flag::new(
        Group::Security,
        "cipher-suites",
        Kind::TextList,
        "",
        "TLS cipher suites to allow, separated by commas; empty allows all supported suites.",
    )
    .yaml("cipher-suites"),
    Flag::new(
        Group::Security,
        "peer-skip-client-san-verification",
        Kind::Bool,
        "false",
        "Do not check that a connecting member's certificate matches its address.",
    )
    .yaml("peer-transport-security.skip-client-san-verification"),
    Flag::new(
        Group::Security,
        "tls-min-version",
        Kind::Text,
        "TLS1.2",
        "Oldest TLS version to allow: TLS1.2 or TLS1.3.",
    )
    .yaml("tls-min-version"),
    Flag::new(
        Group::Security,
        "tls-max-version",
        Kind::Text,
        "",
        "Newest TLS version to allow: TLS1.2 or TLS1.3; empty sets no limit.",
    )
    .yaml("tls-max-version"),
    Flag::new(
        Group::Security,
        "cors",
        Kind::Origins,
        "*",
        "Comma-separated origins of the web pages that may send requests; * allows any origin. The default applies only while authentication is enabled.",
    )
    .yaml("cors"),
    Flag::new(
        Group::Security,
        "host-whitelist",
        Kind::TextSet,
        "*",
        "Comma-separated host names to accept in the Host header of HTTP requests without TLS; * allows any name.",
    )
    .yaml("host-whitelist"),
];
