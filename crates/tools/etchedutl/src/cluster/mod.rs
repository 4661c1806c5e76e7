//! `etchedutl cluster`: creates and maintains the certificates and settings of a secure cluster, in one directory.
//!
//! ```text
//! command ──changes──> plan (cluster.json) ──> directory ──> certificates, settings ──> files
//! ```
//! All files are derived from the plan, `settings.env` and the private keys. The plan is saved last, so an interrupted
//! command can be rerun. No command replaces or deletes a private key. Only `check-settings --compare` opens network
//! connections.

mod certificates;
mod directory;
mod files;
mod joining;
mod plan;
mod settings;
mod shared;
#[cfg(test)]
mod tests;

use std::path::Path;

use etched_command_line::cobra::{Flag, ParsedArguments};
use etched_command_line::flags;
use etched_server_flags::review;
use etched_status::shell_quote;

use crate::Failure;
use crate::output::Format;
use crate::usage::Command;
use directory::ClusterDir;
use plan::{Client, Member, Plan};

flags! {
    DIR = "dir", String, "cluster", "Directory that holds the cluster's certificates and settings";
    DAYS = "days", u32, "365", "Validity of member and client certificates, in days";
    CLIENT_PORT = "client-port", u32, "2379", "Port on which members serve clients";
    PEER_PORT = "peer-port", u32, "2380", "Port on which members serve their peers";
    FINISH = "finish", bool, "",
        "Once the cluster is running, update the settings so that a member that loses its data does not restart empty and vote. Takes no member arguments";
    COMPARE = "compare", bool, "",
        "Also compare the settings with those of the other, running members, and fail if they would harm the cluster";
    NO_USER = "no-user", bool, "",
        "Omit the user name from the certificate, for a client that logs in with a password";
}

const RENEWED_DAYS: Flag<u32> = DAYS.without_default(
    "Validity of the renewed certificates, in days. If no names are given, it also applies to future certificates (default: unchanged)",
);

#[derive(Clone, Copy, PartialEq)]
enum Action {
    AddClient,
    AddMember,
    ChangeCa,
    CheckSettings,
    Init,
    List,
    MoveMember,
    NewToken,
    Remove,
    Renew,
    Update,
}

pub(crate) const CLUSTER: Command = Command {
    subcommands: &[
        Command::new(
            "add-client <name>",
            "Create a client certificate",
            &[DIR.spec, NO_USER.spec],
            |args| run(Action::AddClient, args),
        ),
        Command::new(
            "add-member <name>=<host>[,<host>...]",
            "Create the files for an additional member",
            &[DIR.spec],
            |args| run(Action::AddMember, args),
        ),
        Command::new(
            "change-ca trust|sign|finish",
            "Replace both CAs in three steps",
            &[DIR.spec],
            |args| run(Action::ChangeCa, args),
        ),
        Command::new(
            "check-settings <name>",
            "Check the settings that a member's machine would have",
            &[DIR.spec, COMPARE.spec],
            |args| run(Action::CheckSettings, args),
        ),
        Command::new(
            "init <name>=<host>[,<host>...]...",
            "Create the files for a new cluster",
            &[DIR.spec, DAYS.spec, CLIENT_PORT.spec, PEER_PORT.spec, FINISH.spec],
            |args| run(Action::Init, args),
        ),
        Command::new("list", "Show when each certificate expires", &[DIR.spec], |args| {
            run(Action::List, args)
        }),
        Command::new(
            "move-member <name>=<host>[,<host>...]",
            "Change a member's addresses",
            &[DIR.spec],
            |args| run(Action::MoveMember, args),
        ),
        Command::new(
            "new-token",
            "Change the cluster token before a restore",
            &[DIR.spec],
            |args| run(Action::NewToken, args),
        ),
        Command::new(
            "remove <name>...",
            "Remove members or clients from the directory",
            &[DIR.spec],
            |args| run(Action::Remove, args),
        ),
        Command::new(
            "renew [<name>...]",
            "Renew certificates without changing their keys",
            &[DIR.spec, RENEWED_DAYS.spec],
            |args| run(Action::Renew, args),
        ),
        Command::new(
            "update",
            "Write the scripts again, with the current settings.env",
            &[DIR.spec],
            |args| run(Action::Update, args),
        ),
    ],
    ..Command::group(
        "cluster <subcommand>",
        "Manage the certificates and settings of a secure cluster",
        &[],
    )
};

const INSTALL_ALL: &str = "Install the files with manage.sh install, or with each member's install.sh. Give each client its files.\n";

/// Runs a subcommand.
///
/// # Errors
/// [`Failure`].
fn run(action: Action, args: &ParsedArguments) -> Result<String, Failure> {
    let path = Path::new(args.text(&DIR));
    let format = Format::simple_or_json(args)?;
    if format == Format::Json && action != Action::List {
        return Err(Failure::Format("only cluster list supports JSON output".to_owned()));
    }
    let mut missing = Vec::new();
    let mut open =
        || ClusterDir::open(path).inspect(|directory| missing = directory.missing_keys());
    let summary = match (action, &args.positionals[..]) {
        (Action::Init, []) if args.get(&FINISH) => finish_init(open()?),
        (Action::Init, [_, ..]) if !args.get(&FINISH) => init(path, args),
        (Action::AddMember, [member]) => add_member(open()?, Member::parse(member)?),
        (Action::MoveMember, [member]) => move_member(open()?, &Member::parse(member)?),
        (Action::AddClient, [name]) => add_client(open()?, name, !args.get(&NO_USER)),
        (Action::Remove, names @ [_, ..]) => remove(open()?, names),
        (Action::Renew, _) => renew(open()?, args),
        (Action::ChangeCa, [step]) => change_ca(open()?, step),
        (Action::NewToken, []) => new_token(open()?),
        (Action::List, []) => list(&open()?, format),
        (Action::Update, []) => update(&open()?),
        (Action::CheckSettings, [name]) => check_settings(&open()?, name, args.get(&COMPARE)),
        _ => Err(Failure::Positionals),
    }?;
    let notes = missing.iter().filter(|key| files::exists(key)).map(|key| {
        format!(
            "{} was missing, so a new key was generated. The new certificate needs this key.\n",
            key.display()
        )
    });
    Ok(notes.chain([summary]).collect())
}

fn number(args: &ParsedArguments, flag: &Flag<u32>) -> Result<u16, Failure> {
    let number = u16::try_from(args.get(flag)).ok().filter(|number| *number > 0);
    number.ok_or_else(|| Failure::BadArguments(format!("--{} must be from 1 to 65535", flag.name)))
}

fn init(path: &Path, args: &ParsedArguments) -> Result<String, Failure> {
    let plan = Plan {
        format: plan::FORMAT,
        token: certificates::random_hex()?,
        client_port: number(args, &CLIENT_PORT)?,
        peer_port: number(args, &PEER_PORT)?,
        days: number(args, &DAYS)?,
        signing_ca: 1,
        other_ca: None,
        redirects_clients: true,
        has_started: false,
        members: args
            .positionals
            .iter()
            .map(|word| Member::parse(word))
            .collect::<Result<_, _>>()?,
        clients: Vec::new(),
    };
    let directory = ClusterDir::create(path, plan)?;
    directory.save(|_| true)?;
    let script = shell_quote(&path.join("manage.sh"));
    let advice = match directory.plan.members.len() {
        2 => "Warning: two members stop serving when either one fails. Use one or three.\n",
        count if count.is_multiple_of(2) => {
            "Warning: an even number of members survives no more failures than a cluster with one member fewer.\n"
        }
        _ => "",
    };
    let variables = shell_quote(&directory.client_dir(plan::ROOT).join("etcdctl.env"));
    Ok(format!(
        "{advice}Wrote {}. It contains the private keys of the CAs: keep it secret, and keep a copy.\nStart the members, and set the environment variables for etcdctl:\n  sh {script} start\n  . {variables}\n",
        path.display()
    ))
}

fn finish_init(mut directory: ClusterDir) -> Result<String, Failure> {
    directory.plan.has_started = true;
    directory.save(|_| false)?;
    Ok("Run each member's install.sh on its machine. No restart is needed.\n".to_owned())
}

fn update(directory: &ClusterDir) -> Result<String, Failure> {
    directory.save(|_| false)?;
    let script = shell_quote(&directory.path.join("manage.sh"));
    Ok(format!("To bring changed settings into effect, run: sh {script} restart\n"))
}

/// Reads the output of `install.sh show` from standard input.
fn check_settings(directory: &ClusterDir, name: &str, compare: bool) -> Result<String, Failure> {
    directory.plan.require(&[name.to_owned()])?;
    let config = review::read_text(Path::new("/dev/stdin"))
        .and_then(|service| review::config_of_service(&service))
        .map_err(|reason| Failure::Failed(format!("the settings of {name}: {reason}")))?;
    match compare {
        true => joining::compare(directory, name, &config.shared_settings()),
        false => Ok(String::new()),
    }
}

/// Returns the shell command that installs a member's files and starts the member.
fn start_command(directory: &ClusterDir, member: &Member) -> String {
    let script = shell_quote(&directory.member_dir(&member.name).join("install.sh"));
    format!("  ssh root@{} sh -s start < {script}\n", member.hosts[0])
}

/// Builds an etcdctl command for this cluster, regardless of the user's environment variables.
fn etcdctl(directory: &ClusterDir, arguments: &str) -> String {
    let variables = shell_quote(&directory.client_dir(plan::ROOT).join("etcdctl.env"));
    format!("(unset ETCDCTL_DISCOVERY_SRV; . {variables} && etcdctl {arguments})")
}

fn add_member(mut directory: ClusterDir, member: Member) -> Result<String, Failure> {
    directory.plan.members.push(Member { joins: true, ..member.clone() });
    directory.save(|name| name == member.name)?;
    let url = shell_quote(&member.url(directory.plan.peer_port));
    let start = start_command(&directory, &member);
    let add =
        etcdctl(&directory, &format!("member add {} --learner --peer-urls {url}", member.name));
    Ok(format!("Add the member, and start it. Promote it when it has caught up.\n  {add}\n{start}"))
}

fn move_member(mut directory: ClusterDir, moved_member: &Member) -> Result<String, Failure> {
    let member = directory.plan.members.iter_mut().find(|member| member.name == moved_member.name);
    let unknown = || Failure::BadArguments(format!("there is no member {:?}", moved_member.name));
    member.ok_or_else(unknown)?.hosts.clone_from(&moved_member.hosts);
    directory.save(|name| name == moved_member.name)?;
    let url = shell_quote(&moved_member.url(directory.plan.peer_port));
    let start = start_command(&directory, moved_member);
    let update = etcdctl(&directory, &format!("member update ID --peer-urls {url}"));
    Ok(format!("Stop the member, and then run:\n  {update}\n{start}"))
}

fn add_client(mut directory: ClusterDir, name: &str, is_user: bool) -> Result<String, Failure> {
    directory.plan.clients.push(Client { name: name.to_owned(), is_user });
    directory.save(|other| other == name)?;
    let next = match is_user {
        true => {
            let add = etcdctl(&directory, &format!("user add {name} --no-password"));
            format!("Add its user, and give it a role:\n  {add}")
        }
        false => "The client also needs a user with a password.".to_owned(),
    };
    Ok(format!("Wrote {}. {next}\n", directory.client_dir(name).display()))
}

fn remove(mut directory: ClusterDir, names: &[String]) -> Result<String, Failure> {
    directory.plan.require(names)?;
    if names.iter().any(|name| name == plan::ROOT) {
        return Err(Failure::BadArguments("root cannot be removed".to_owned()));
    }
    directory.plan.members.retain(|member| !names.contains(&member.name));
    directory.plan.clients.retain(|client| !names.contains(&client.name));
    directory.save(|_| false)?;
    names.iter().try_for_each(|name| directory.archive(name))?;
    Ok(format!(
        "The files are now in the directory \"removed\". Their certificates stay valid until you change the CAs.\n\
         In a running cluster, also remove the member or the user:\n  {}\n  {}\n",
        etcdctl(&directory, "member remove ID"),
        etcdctl(&directory, "user delete NAME")
    ))
}

fn renew(mut directory: ClusterDir, args: &ParsedArguments) -> Result<String, Failure> {
    let names = &args.positionals;
    directory.plan.require(names)?;
    if args.has(&RENEWED_DAYS) {
        let days = number(args, &RENEWED_DAYS)?;
        if names.is_empty() {
            directory.plan.days = days;
        } else {
            directory.days = Some(days);
        }
    }
    directory.save(|name| names.is_empty() || names.iter().any(|selected| selected == name))?;
    Ok(INSTALL_ALL.to_owned())
}

fn change_ca(mut directory: ClusterDir, step: &str) -> Result<String, Failure> {
    // Allow the last step to be repeated, so that a script that failed after this command can be rerun.
    let is_repeated = directory.plan.last_step() == Some(step);
    if !is_repeated {
        directory.plan.change_ca(step)?;
        if let ("trust", Some(new)) = (step, directory.plan.other_ca) {
            directory.create_cas(new)?;
        }
    }
    directory.save(|_| step == "sign" && !is_repeated)?;
    Ok(match directory.plan.next_step() {
        "trust" => INSTALL_ALL.to_owned(),
        next => {
            let path = shell_quote(&directory.path);
            format!("{INSTALL_ALL}Only then run: etchedutl cluster change-ca {next} --dir {path}\n")
        }
    })
}

fn new_token(mut directory: ClusterDir) -> Result<String, Failure> {
    directory.plan.token = certificates::random_hex()?;
    directory.plan.has_started = false;
    for member in &mut directory.plan.members {
        member.joins = false;
    }
    // An empty cluster does not start without the password, which the administrator may have deleted.
    let mut note = String::new();
    if !files::exists(&directory.password_file()) {
        directory.create_password()?;
        note = format!(
            "{} was missing, so a new password was generated for an empty cluster. Restored data keeps its passwords.\n",
            directory.password_file().display()
        );
    }
    directory.save(|_| false)?;
    Ok(note + "Run each member's install.sh on its machine, before you restore its data.\n")
}

fn list(directory: &ClusterDir, format: Format) -> Result<String, Failure> {
    let now = jiff::Timestamp::now();
    let rows = directory.expiries()?.into_iter().map(|(time, file)| {
        let days = (time.as_second() - now.as_second()).div_euclid(86_400);
        (time.to_string(), days, file)
    });
    if format == Format::Json {
        let row = |(time, days, file)| serde_json::json!({ "expires": time, "daysLeft": days, "file": file });
        return Ok(format!("{}\n", rows.map(row).collect::<serde_json::Value>()));
    }
    let rows: String =
        rows.map(|(time, days, file)| format!("{time}  {days:9}  {file}\n")).collect();
    Ok(format!("{:20}  DAYS LEFT  FILE\n{rows}", "EXPIRES"))
}
