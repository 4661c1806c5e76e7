//! The commands `gateway` and `grpc-proxy`: their flags and error messages are the same as etcd's.
//!
//! The first argument selects the command. These commands read neither environment variables nor a config file, as in
//! etcd.

mod grpc_proxy;

use std::process::ExitCode;

use etched_proxy::discovery::Discovery;
use etched_proxy::{StartError, gateway};
use tracing::dispatcher::{self, Dispatch};

use crate::signals;
use crate::terminal::{default_format, print_err, print_out};
use etched_command_line::cobra::{Command, Flag, HELP, ParsedArguments, Search};
use etched_command_line::flags;
use etched_command_line::go_values::{GoDuration, with_go_error_texts};
use etched_command_line::secrets::hide_credentials;
use etched_logging::{Level, LogSubscriber, Options, Output};

/// The program, with only its proxy commands.
pub(crate) static PROXIES: Command<Result<(), StartError>> = Command::group(
    "etched",
    "",
    &[
        Command::group(
            "gateway",
            "Forward TCP connections to the members of a cluster",
            &[Command::new("start", "Run the TCP gateway", &GATEWAY_FLAGS, start_gateway)],
        ),
        Command::group(
            "grpc-proxy",
            "Forward gRPC requests to a cluster, and share watches between clients",
            &[Command::new("start", "Run the gRPC proxy", &grpc_proxy::FLAGS, grpc_proxy::start)],
        ),
    ],
);

flags! {
    const GATEWAY_FLAGS;

    LISTEN = "listen-addr", String, "127.0.0.1:23790",
        "Host and port on which to accept client connections";
    GATEWAY_DOMAIN = "discovery-srv", String, "",
        "DNS domain whose SRV records list the endpoints of the cluster";
    DISCOVERY_NAME = "discovery-srv-name", String, "",
        "Suffix to append to the SRV service names, after a dash";
    INSECURE_DISCOVERY = "insecure-discovery", bool, "",
        "Use discovered endpoints without checking them, including those without TLS";
    GATEWAY_CA = "trusted-ca-file", String, "",
        "With --discovery-srv: CA certificate file, which is only checked for existence";
    ENDPOINTS = "endpoints", Vec<String>, "127.0.0.1:2379",
        "Client addresses of the cluster's members, separated by commas";
    RETRY_DELAY = "retry-delay", GoDuration, "1m0s",
        "How long to avoid an endpoint after a connection to it has failed";
}

/// Runs the proxy command that the arguments select, or returns `None` if they select none. `arguments` starts with the
/// program name.
pub(crate) fn run(arguments: &[String]) -> Option<ExitCode> {
    let name = arguments.get(1)?;
    PROXIES.subcommands.iter().find(|proxy| proxy.name() == name)?;
    let selection =
        PROXIES.select(&arguments[1..], Search { prefixes: false, after_switches: false });
    let usage = selection.usage(&[]);
    let args = match selection.parse() {
        Ok(args) => args,
        Err(error) => {
            print_err(&format!("Error: {error}\n{usage}\n{error}"));
            return Some(ExitCode::FAILURE);
        }
    };
    let Some(start) = selection.command.run.filter(|_| !args.get(&HELP)) else {
        print_out(&format!("{}\n\n{usage}", selection.command.about));
        return Some(ExitCode::SUCCESS);
    };
    signals::ignore();
    Some(match start(&args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            match error {
                StartError::Stdout(text) => {
                    print_out(&hide_credentials(&with_go_error_texts(&text)))
                }
                StartError::Stderr(text) => print_err(&with_go_error_texts(&text)),
            }
            ExitCode::FAILURE
        }
    })
}

/// Logs to stderr, as etcd's proxies do.
fn start_log(level: Level) {
    let format = default_format();
    let outputs = vec![Output::Stderr];
    let log = LogSubscriber::open(&Options { level, format, outputs, rotation: None });
    let log = Dispatch::new(log.expect("stderr is always open"));
    dispatcher::set_global_default(log).expect("nothing else sets the subscriber");
}

fn start_gateway(args: &ParsedArguments) -> Result<(), StartError> {
    start_log(Level::Info);
    tracing::info!(args = ?std::env::args().collect::<Vec<_>>(), "Running: ");
    gateway::run(&gateway::Settings {
        listen_addr: args.text(&LISTEN).to_owned(),
        endpoints: args.get(&ENDPOINTS),
        discovery: discovery(args, &GATEWAY_DOMAIN, &GATEWAY_CA),
        retry_delay: args.get(&RETRY_DELAY).to_duration(),
    })
}

fn discovery(args: &ParsedArguments, domain: &Flag<String>, ca: &Flag<String>) -> Discovery {
    Discovery {
        domain: args.text(domain).to_owned(),
        service_suffix: args.text(&DISCOVERY_NAME).to_owned(),
        insecure: args.get(&INSECURE_DISCOVERY),
        ca_file: args.path(ca),
    }
}
