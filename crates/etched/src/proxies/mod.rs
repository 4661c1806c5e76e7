//! The commands `gateway` and `grpc-proxy`: their flags and error messages are the same as etcd's.
//!
//! The first argument selects the command. These commands read neither environment variables nor a config file, as in
//! etcd.

mod grpc_proxy;

use std::path::PathBuf;
use std::process::ExitCode;

use etched_proxy::discovery::Discovery;
use etched_proxy::{StartError, gateway};
use tracing::dispatcher::{self, Dispatch};

use crate::signals;
use crate::terminal::{default_format, print_err, print_out};
use etched_cli::cobra::{Flag, Kind, ParsedArguments, format_flags};
use etched_cli::flags;
use etched_cli::go_values::{GoDuration, with_go_error_texts};
use etched_logging::{Level, LogSubscriber, Options, Output};

/// A command whose only subcommand is `start`.
struct Proxy {
    name: &'static str,
    about: &'static str,
    start_about: &'static str,
    flags: &'static [Flag],
    start: fn(&ParsedArguments, &[String]) -> Result<(), StartError>,
}

const PROXIES: [Proxy; 2] = [
    Proxy {
        name: "gateway",
        about: "Forward TCP connections to the members of a cluster",
        start_about: "Run the TCP gateway",
        flags: &GATEWAY_FLAGS,
        start: start_gateway,
    },
    Proxy {
        name: "grpc-proxy",
        about: "Forward gRPC requests to a cluster, and share watches between clients",
        start_about: "Run the gRPC proxy",
        flags: &grpc_proxy::FLAGS,
        start: grpc_proxy::start,
    },
];

/// Returns the name, description and subcommand flags of each proxy command.
pub(crate) fn commands() -> impl Iterator<Item = (&'static str, &'static str, &'static [Flag])> {
    PROXIES.iter().map(|proxy| (proxy.name, proxy.start_about, proxy.flags))
}

const HELP: Flag =
    Flag { name: "help", short: Some('h'), kind: Kind::Switch, default: "", help: "" };

flags! {
    const GATEWAY_FLAGS;

    LISTEN = "listen-addr", Text, "127.0.0.1:23790",
        "Host and port on which to accept client connections";
    GATEWAY_DOMAIN = "discovery-srv", Text, "",
        "DNS domain whose SRV records list the endpoints of the cluster";
    DISCOVERY_NAME = "discovery-srv-name", Text, "",
        "Suffix to append to the SRV service names, after a dash";
    INSECURE_DISCOVERY = "insecure-discovery", Switch, "",
        "Use discovered endpoints without checking them, including those without TLS";
    GATEWAY_CA = "trusted-ca-file", Text, "",
        "With --discovery-srv: CA certificate file, which is only checked for existence";
    ENDPOINTS = "endpoints", Texts, "127.0.0.1:2379",
        "Client addresses of the cluster's members, separated by commas";
    RETRY_DELAY = "retry-delay", Duration, "1m0s",
        "How long to avoid an endpoint after a connection to it has failed";
}

/// Runs the proxy command that the arguments select, or returns `None` if they select none. `arguments` starts with the
/// program name.
pub(crate) fn run(arguments: &[String]) -> Option<ExitCode> {
    let name = arguments.get(1)?;
    let proxy = PROXIES.iter().find(|proxy| proxy.name == name)?;
    let mut rest = arguments[2..].to_vec();
    let starts =
        first_positional(&rest).filter(|at| rest[*at] == "start").map(|at| rest.remove(at));
    let flags = if starts.is_some() { proxy.flags } else { &[] };
    let usage = if starts.is_some() { proxy.usage_of_start() } else { proxy.usage() };
    let given = match ParsedArguments::parse(&rest, &[flags, &[HELP]].concat()) {
        Ok(given) => given,
        Err(error) => {
            print_err(&format!("Error: {error}\n{usage}\n{error}"));
            return Some(ExitCode::FAILURE);
        }
    };
    if starts.is_none() || given.is_on("help") {
        let about = if starts.is_some() { proxy.start_about } else { proxy.about };
        print_out(&format!("{about}\n\n{usage}"));
        return Some(ExitCode::SUCCESS);
    }
    signals::ignore();
    Some(match (proxy.start)(&given, arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(refusal) => {
            match refusal {
                StartError::Stdout(text) => print_out(&with_go_error_texts(&text)),
                StartError::Stderr(text) => print_err(&with_go_error_texts(&text)),
            }
            ExitCode::FAILURE
        }
    })
}

/// Returns the index of the first positional argument. Like cobra, this assumes that every flag before that argument
/// takes a value.
fn first_positional(arguments: &[String]) -> Option<usize> {
    let mut at = 0;
    while let Some(argument) = arguments.get(at).filter(|argument| *argument != "--") {
        if !argument.starts_with('-') {
            return Some(at);
        }
        let is_alone =
            argument.contains('=') || (!argument.starts_with("--") && argument.len() > 2);
        at += if is_alone { 1 } else { 2 };
    }
    None
}

impl Proxy {
    fn usage(&self) -> String {
        let Self { name, start_about, .. } = self;
        format!(
            "Usage:\n  etched {name} [command]\n\nAvailable Commands:\n  start       {start_about}\n\nFlags:\n{}\n\
             Run \"etched {name} [command] --help\" to see the flags of a command.\n",
            format_flags(&[], Some(name))
        )
    }

    fn usage_of_start(&self) -> String {
        let flags = format_flags(self.flags, Some("start"));
        format!("Usage:\n  etched {} start [flags]\n\nFlags:\n{flags}", self.name)
    }
}

/// Logs to stderr, as etcd's proxies do.
fn start_log(level: Level) {
    let format = default_format();
    let outputs = vec![Output::Stderr];
    let log = LogSubscriber::open(&Options { level, format, outputs, rotation: None });
    let log = Dispatch::new(log.expect("stderr is always open"));
    dispatcher::set_global_default(log).expect("nothing else sets the subscriber");
}

fn start_gateway(given: &ParsedArguments, arguments: &[String]) -> Result<(), StartError> {
    start_log(Level::Info);
    tracing::info!(args = ?arguments, "Running: ");
    gateway::run(&gateway::Settings {
        listen_addr: given.text(&LISTEN).to_owned(),
        endpoints: given.texts(&ENDPOINTS),
        discovery: discovery(given, &GATEWAY_DOMAIN, &GATEWAY_CA),
        retry_delay: duration(given, &RETRY_DELAY).to_duration(),
    })
}

fn discovery(given: &ParsedArguments, domain: &Flag, ca: &Flag) -> Discovery {
    Discovery {
        domain: given.text(domain).to_owned(),
        service_suffix: given.text(&DISCOVERY_NAME).to_owned(),
        insecure: given.is_on(INSECURE_DISCOVERY.name),
        ca_file: path(given, ca),
    }
}

fn path(given: &ParsedArguments, flag: &Flag) -> Option<PathBuf> {
    Some(given.text(flag)).filter(|path| !path.is_empty()).map(PathBuf::from)
}

fn duration(given: &ParsedArguments, flag: &Flag) -> GoDuration {
    GoDuration::parse(given.text(flag)).expect("the parser of arguments checked it")
}
