//! Generates the environment files for members and etcdctl, and the scripts that use them.

use std::path::Path;

use etched_status::shell_quote;

use super::certificates::CertPaths;
use super::plan::{Member, Plan};
use super::shared::PACKAGED;

/// The name of the file that holds root's initial password.
pub(super) const PASSWORD: &str = "root-password";

/// Renders a member's environment file for the systemd unit.
pub(super) fn member_env(plan: &Plan, member: &Member) -> String {
    let client = plan.client_port;
    let peer = plan.peer_port;
    let peers = plan.members.iter().map(|other| format!("{}={}", other.name, other.url(peer)));
    let file = |name| format!("/etc/etched/{name}");
    let state = if member.joins || plan.has_started { "existing" } else { "new" };
    let variables = [
        ("NAME", member.name.clone()),
        ("LISTEN_CLIENT_URLS", member.listen_url(client)),
        ("ADVERTISE_CLIENT_URLS", member.url(client)),
        ("LISTEN_PEER_URLS", member.listen_url(peer)),
        ("INITIAL_ADVERTISE_PEER_URLS", member.url(peer)),
        ("INITIAL_CLUSTER", peers.collect::<Vec<_>>().join(",")),
        ("INITIAL_CLUSTER_STATE", state.to_owned()),
        ("INITIAL_CLUSTER_TOKEN", plan.token.clone()),
        ("CERT_FILE", file("server.crt")),
        ("KEY_FILE", file("server.key")),
        ("TRUSTED_CA_FILE", file("ca.crt")),
        ("CLIENT_CERT_AUTH", "true".to_owned()),
        ("PEER_CERT_FILE", file("peer.crt")),
        ("PEER_KEY_FILE", file("peer.key")),
        ("PEER_TRUSTED_CA_FILE", file("peer-ca.crt")),
        ("PEER_CLIENT_CERT_AUTH", "true".to_owned()),
    ];
    let password = (!member.joins).then(|| ("ROOT_PASSWORD_FILE", file(PASSWORD)));
    variables
        .into_iter()
        .chain(password)
        .map(|(name, value)| format!("ETCD_{name}={value}\n"))
        .chain(plan.redirects_clients.then(|| "ETCHED_FEATURE_GATES=RedirectClients=true\n".into()))
        .collect()
}

/// Renders a shell script that exports a client's `ETCDCTL_` variables.
pub(super) fn client_env(plan: &Plan, trusted: &Path, identity: &CertPaths) -> String {
    let urls: Vec<_> = plan.members.iter().map(|member| member.url(plan.client_port)).collect();
    let variables = [
        ("ENDPOINTS", shell_quote(&urls.join(","))),
        ("CACERT", shell_quote(&trusted)),
        ("CERT", shell_quote(&identity.certificate)),
        ("KEY", shell_quote(&identity.key)),
    ];
    variables.map(|(name, value)| format!("export ETCDCTL_{name}={value}\n")).concat()
}

/// Returns the script that installs `files`, given as names and contents, the member's environment variables, and
/// those of all members.
pub(super) fn installer(files: &[(&str, String)], variables: &str, shared: &str) -> String {
    let line = |(name, text): &(&str, String)| {
        format!("    \"$1\" {name} {}\n", shell_quote(&text.trim_end()))
    };
    let files = files.iter().map(line).collect::<String>();
    let [variables, shared, packaged] =
        [variables, shared, PACKAGED].map(|lines| shell_quote(&lines.trim_end()));
    let contents = format!(
        "each_file() {{\n{files}}}\nvariables={variables}\nshared={shared}\npackaged={packaged}\n"
    );
    include_str!("install.sh").replacen("# CONTENTS\n", &contents, 1)
}

/// Returns the management scripts and their member table, each with its file name.
pub(super) fn procedures(plan: &Plan) -> [(&'static str, String); 3] {
    let row = |member: &Member| {
        let peer = member.url(plan.peer_port);
        let client = member.url(plan.client_port);
        format!("{} {} {peer} {client}\n", member.name, member.hosts[0])
    };
    [
        ("members.txt", plan.members.iter().map(row).collect()),
        ("machine.sh", include_str!("machine.sh").to_owned()),
        ("manage.sh", include_str!("manage.sh").to_owned()),
    ]
}
