//! The layout of a cluster's directory.
//!
//! ```text
//! cluster.json   the plan: members, clients and CAs
//! settings.env   the settings of all members, which only the operator edits
//! manage.sh      the management script, which uses machine.sh and members.txt
//! revisions.txt  the revisions that manage.sh has chosen for restores
//! ca/            peer-N and client-N: the CAs, with their keys
//! admin/         the files of the client `root`, and its initial password
//! clients/NAME/  client.crt, client.key, ca.crt, etcdctl.env
//! members/NAME/  server and peer: certificates and keys; ca.crt, peer-ca.crt, etched.env, install.sh
//! removed/       former members and clients
//! ```

use std::fs::{File, TryLockError};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use rcgen::DnType;

use super::certificates::{self, CertInfo, CertPaths, Name};
use super::files::{self, PUBLIC_MODE, SECRET_MODE, failure, io_error};
use super::plan::{Client, FORMAT, Member, Plan, ROOT};
use super::settings::{self, PASSWORD};
use super::shared;
use crate::Failure;

const PLAN: &str = "cluster.json";
/// The two CAs. The client CA also signs the server certificates that members present to clients.
const CLIENT: &str = "client";
const PEER: &str = "peer";

pub(super) struct ClusterDir {
    pub(super) plan: Plan,
    /// Overrides the plan's validity period for the certificates that this command issues.
    pub(super) days: Option<u16>,
    pub(super) path: PathBuf,
    /// A lock that prevents concurrent commands.
    _lock: File,
}

impl ClusterDir {
    /// Creates the CAs and root's password in a new or empty directory.
    pub(super) fn create(path: &Path, plan: Plan) -> Result<Self, Failure> {
        plan.check()?;
        files::create_private_dir(path)?;
        let directory = Self { plan, days: None, path: path.to_owned(), _lock: lock(path)? };
        if path.read_dir().map_err(io_error(path))?.next().is_some() {
            return Err(failure(path, "the directory is not empty; choose another one with --dir"));
        }
        directory.create_cas(directory.plan.signing_ca)?;
        directory.create_password()?;
        Ok(directory)
    }

    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        let file = path.join(PLAN);
        if !files::exists(&file) {
            return Err(failure(
                &file,
                "no such file; use --dir to specify the directory that etchedutl cluster init created",
            ));
        }
        let lock = lock(path)?;
        let plan: Plan =
            serde_json::from_str(&files::read(&file)?).map_err(|error| failure(&file, error))?;
        if plan.format != FORMAT {
            return Err(failure(&file, "this format needs a newer etchedutl"));
        }
        plan.check()?;
        Ok(Self { plan, days: None, path: path.to_owned(), _lock: lock })
    }

    pub(super) fn member_dir(&self, name: &str) -> PathBuf {
        self.path.join("members").join(name)
    }

    pub(super) fn client_dir(&self, name: &str) -> PathBuf {
        if name == ROOT { self.path.join("admin") } else { self.path.join("clients").join(name) }
    }

    pub(super) fn password_file(&self) -> PathBuf {
        self.client_dir(ROOT).join(PASSWORD)
    }

    pub(super) fn create_password(&self) -> Result<(), Failure> {
        files::write(&self.password_file(), SECRET_MODE, &(certificates::random_hex()? + "\n"))
    }

    fn authority(&self, kind: &str, number: u32) -> CertPaths {
        CertPaths::new(&self.path.join("ca"), &format!("{kind}-{number}"))
    }

    pub(super) fn create_cas(&self, number: u32) -> Result<(), Failure> {
        [CLIENT, PEER].into_iter().try_for_each(|kind| {
            let name = format!("{kind} CA {number}");
            certificates::create_ca(&self.authority(kind, number), &name, self.plan.days)
        })
    }

    /// Writes all files according to the plan. Issues missing certificates, and renews the certificates of each member
    /// or client for whose name `should_renew` returns true.
    pub(super) fn save(&self, should_renew: impl Fn(&str) -> bool) -> Result<(), Failure> {
        self.plan.check()?;
        let shared_file = self.path.join(shared::FILE);
        let own = settings::member_env(&self.plan, &self.plan.members[0]);
        let shared = shared::read(&shared_file, &own)?;
        // Save the last member first, since it may be new. If its certificate cannot be issued, the other members'
        // settings must not refer to it.
        for member in self.plan.members.iter().rev() {
            self.save_member(member, &shared, should_renew(&member.name))?;
        }
        for client in self.plan.all_clients() {
            self.save_client(&client, should_renew(&client.name))?;
        }
        for (name, text) in settings::procedures(&self.plan) {
            files::write(&self.path.join(name), PUBLIC_MODE, &text)?;
        }
        if !files::exists(&shared_file) {
            files::write(&shared_file, PUBLIC_MODE, shared::TEMPLATE)?;
        }
        let text = serde_json::to_string_pretty(&self.plan)
            .expect("the plan contains only strings and numbers");
        files::write(&self.path.join(PLAN), PUBLIC_MODE, &(text + "\n"))
    }

    fn save_member(
        &self,
        member: &Member,
        shared: &str,
        should_renew: bool,
    ) -> Result<(), Failure> {
        let directory = self.member_dir(&member.name);
        // Client names cannot contain a space, so a member is never mistaken for a user.
        let common_name = format!("member {}", member.name);
        for (kind, name, bundle) in [(CLIENT, "server", "ca.crt"), (PEER, "peer", "peer-ca.crt")] {
            let cert_paths = CertPaths::new(&directory, name);
            if should_renew || !cert_paths.exists() {
                self.issue(
                    kind,
                    &cert_paths,
                    (DnType::CommonName, &common_name),
                    hosts(member, kind),
                )?;
            }
            self.write_ca_bundle(kind, &directory.join(bundle))?;
        }
        let mut names =
            vec!["ca.crt", "peer-ca.crt", "server.key", "peer.key", "server.crt", "peer.crt"];
        // The password is needed only to bootstrap the cluster, so the administrator may have deleted it since.
        let password = self.password_file();
        if !member.joins && files::exists(&password) {
            files::write(&directory.join(PASSWORD), SECRET_MODE, &files::read(&password)?)?;
            names.push(PASSWORD);
        }
        let variables = settings::member_env(&self.plan, member);
        files::write(&directory.join("etched.env"), PUBLIC_MODE, &[shared, &variables].concat())?;
        let read = |name| files::read(&directory.join(name)).map(|text| (name, text));
        let mut contents: Vec<_> = names.into_iter().map(read).collect::<Result<_, _>>()?;
        contents.push(("ca-step", self.plan.ca_step().to_string()));
        files::write(
            &directory.join("install.sh"),
            SECRET_MODE,
            &settings::installer(&contents, &variables, shared),
        )
    }

    fn save_client(&self, client: &Client, should_renew: bool) -> Result<(), Failure> {
        let directory = self.client_dir(&client.name);
        let directory = std::path::absolute(&directory).map_err(io_error(&directory))?;
        let cert_paths = CertPaths::new(&directory, "client");
        let trusted = directory.join("ca.crt");
        if should_renew || !cert_paths.exists() {
            // etcd treats a common name as a user name, so the name of any other client is stored in the organizational
            // unit. Expiry warnings find the name there too.
            let name_attribute =
                if client.is_user { DnType::CommonName } else { DnType::OrganizationalUnitName };
            self.issue(CLIENT, &cert_paths, (name_attribute, &client.name), Vec::new())?;
        }
        self.write_ca_bundle(CLIENT, &trusted)?;
        let variables = settings::client_env(&self.plan, &trusted, &cert_paths);
        files::write(&directory.join("etcdctl.env"), PUBLIC_MODE, &variables)
    }

    fn issue(
        &self,
        kind: &str,
        cert_paths: &CertPaths,
        name: Name<'_>,
        hosts: Vec<String>,
    ) -> Result<(), Failure> {
        let authority = self.authority(kind, self.plan.signing_ca);
        certificates::issue(
            &authority,
            cert_paths,
            name,
            hosts,
            self.days.unwrap_or(self.plan.days),
        )
    }

    fn write_ca_bundle(&self, kind: &str, path: &Path) -> Result<(), Failure> {
        let read = |number| files::read(&self.authority(kind, number).certificate);
        let text: String = self.plan.trusted().into_iter().map(read).collect::<Result<_, _>>()?;
        files::write(path, PUBLIC_MODE, &text)
    }

    /// Archives the files of a removed member or client, so that new keys are generated if its name is reused.
    pub(super) fn archive(&self, name: &str) -> Result<(), Failure> {
        let removed = self.path.join("removed");
        files::create_private_dir(&removed)?;
        for from in
            [self.member_dir(name), self.client_dir(name)].iter().filter(|from| from.exists())
        {
            let to = removed.join(format!("{name}-{}", &certificates::random_hex()?[..8]));
            std::fs::rename(from, to).map_err(io_error(from))?;
        }
        Ok(())
    }

    /// Returns the paths of the private keys that should exist but are missing.
    pub(super) fn missing_keys(&self) -> Vec<PathBuf> {
        self.pairs()
            .into_iter()
            .map(|cert_paths| cert_paths.key)
            .filter(|key| !files::exists(key))
            .collect()
    }

    fn pairs(&self) -> Vec<CertPaths> {
        let mut pairs = Vec::new();
        for number in self.plan.trusted() {
            pairs.extend([CLIENT, PEER].map(|kind| self.authority(kind, number)));
        }
        for member in &self.plan.members {
            pairs.extend(
                ["server", "peer"].map(|name| CertPaths::new(&self.member_dir(&member.name), name)),
            );
        }
        pairs.extend(
            self.plan
                .all_clients()
                .map(|client| CertPaths::new(&self.client_dir(&client.name), "client")),
        );
        pairs
    }

    /// Returns the expiry time and path of each certificate in use, sorted by expiry time.
    pub(super) fn expiries(&self) -> Result<Vec<(Timestamp, String)>, Failure> {
        let read = |CertPaths { certificate, .. }| {
            CertInfo::read(&certificate)
                .map(|facts| (facts.expiry, certificate.display().to_string()))
        };
        let mut all: Vec<_> = self.pairs().into_iter().map(read).collect::<Result<_, _>>()?;
        all.sort();
        Ok(all)
    }
}

/// Returns the host names for a member's certificate. Clients may connect through a tunnel, and members on the same
/// machine connect from 127.0.0.1.
fn hosts(member: &Member, kind: &str) -> Vec<String> {
    let mut hosts = member.hosts.clone();
    if kind == CLIENT
        || hosts.iter().any(|host| host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()))
    {
        let local = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
        hosts.extend(local.into_iter().filter(|host| !member.hosts.contains(host)));
    }
    hosts
}

fn lock(path: &Path) -> Result<File, Failure> {
    let directory = File::open(path).map_err(io_error(path))?;
    match directory.try_lock() {
        Err(TryLockError::WouldBlock) => {
            Err(failure(path, "another command is using the directory"))
        }
        // Some network file systems cannot lock a directory.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(directory),
    }
}
