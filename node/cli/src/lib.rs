//! The command line. Help, completions and the manual page are generated from one definition. Each command has its own
//! file.
//!
//! ```text
//!   args ──> Command ──> file of that name ──> Client ──> daemon
//!                              └──> table | json | tsv on stdout, errors on stderr, an exit code (docs/reference/commands.md)
//! ```

mod access;
mod api;
mod audit;
mod backup;
mod capture;
mod check;
mod completions;
mod config;
mod config_files;
mod connections;
mod console;
mod diagnose;
mod doctor;
#[cfg(test)]
#[path = "../../control/src/tests/documents.rs"]
mod documents;
mod drain;
mod events;
mod events_all;
#[cfg(test)]
#[path = "../../../crypto/tests/common/golden.rs"]
mod golden;
mod guard;
mod help;
mod init;
mod initiate;
mod join;
mod leave;
mod log;
mod man;
mod members;
mod pki;
mod prepare;
mod profile;
mod recover;
mod redirect;
#[cfg(test)]
mod reference;
mod remote;
mod rotate;
mod routes;
mod run;
mod sa;
mod sas;
mod segments;
mod sessions;
mod setup;
mod signals;
mod status;
#[cfg(test)]
mod tests;
mod time;
mod trace;
mod upgrade;
mod user;
mod version;
mod wait;

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::parser::ValueSource;
use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use node_api::Status;
use node_api::error::{Exit, UserError};
use node_api::output::{Format, Output, Rows};
use node_config::units::duration;
use node_config::{NodeConfig, node_toml};
use node_control::{Client, Request, call};
use node_daemon::daemon::confinement::Confinement;
use node_demo::DemoArgs;
use node_demo::bench::BenchArgs;
use node_observe::Observe;
use node_observe::stderr::{self, Level};
use serde::Serialize;

/// Entry points of the commands that run in-process. `main` supplies them, so that this module does not depend on
/// actors.
#[derive(Clone, Copy, Debug)]
pub struct EntryPoints {
    /// The commit of the build. The binary supplies it, so that a new commit recompiles no library.
    pub commit: &'static str,
    /// Confines the process, which must still have one thread.
    pub confine: fn(&mut NodeConfig) -> Result<Confinement, UserError>,
    /// Runs the node until it is asked to stop.
    pub daemon: fn(NodeConfig, Observe, &Confinement) -> Result<(), UserError>,
    /// Runs the demo, printing through `Output`.
    pub demo: fn(&DemoArgs, &Output) -> Result<(), UserError>,
    /// Runs the benchmarks.
    pub bench: fn(&BenchArgs, &Output) -> Result<(), UserError>,
}

#[derive(Debug, Parser)]
#[command(
    name = "pontoon",
    version,
    about = "A highly available IPsec gateway: many nodes, one tunnel endpoint",
    disable_help_subcommand = true,
    subcommand_required = true,
    arg_required_else_help = true
)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// The daemon's control socket [env: PONTOON_SOCKET] [default: /run/pontoon/control.sock]
    #[arg(long, global = true, env = "PONTOON_SOCKET", value_name = "PATH", default_value = node_toml::CONTROL_SOCKET)]
    #[arg(hide_env = true, hide_default_value = true)]
    pub socket: PathBuf,
    /// Whether `socket` is from the command line.
    #[arg(skip)]
    pub is_socket_typed: bool,
    #[command(flatten)]
    pub remote: remote::RemoteArgs,
    /// Output format: table, json (with "schema": 1), or tsv (with a header line)
    #[arg(short, long, global = true, value_enum, default_value_t = Format::Table, value_name = "FORMAT")]
    #[arg(hide_possible_values = true)]
    pub output: Format,
    /// Time limit for each reply from the daemon, or for all of `wait` [default: 5s; config apply, diff, rollback: 2m; wait:
    /// 30s; recover, backup, restore, config export, terminate without an SPI, commands that generate a secret: 60s]
    #[arg(long, global = true, value_name = "TIME", value_parser = duration)]
    pub timeout: Option<Duration>,
    /// Print only results
    #[arg(short, long, global = true)]
    pub quiet: bool,
    /// Increase verbosity; repeat for more
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    pub verbose: u8,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Write node.toml and a first gateway.toml for this host
    Setup(Box<setup::SetupArgs>),
    /// Run the daemon as a cluster node
    Run(run::RunArgs),
    /// Block cleartext to the networks behind tunnels, before the daemon starts
    Guard(guard::GuardArgs),
    /// Give the user of the systemd unit access to the paths in node.toml
    #[command(hide = true)]
    Prepare(prepare::PrepareArgs),
    /// Create a cluster with this node as its first member
    Init(init::InitArgs),
    /// Manage join tokens
    #[command(subcommand)]
    Token(join::Token),
    /// Add this node to a cluster
    Join(join::JoinArgs),
    /// Drain, demote and remove this node
    Leave(leave::LeaveArgs),
    /// Move all segments off a node, so that it can be stopped
    Drain(drain::DrainArgs),
    /// Let a drained node own segments again
    Undrain(drain::UndrainArgs),
    /// Show members with their votes, Raft progress and state digests
    Members(members::MembersArgs),
    /// Replace the cluster's CA, the node keys and the storage keys
    Rotate(rotate::RotateArgs),
    /// Finish a rolling upgrade: enable the version that all nodes now run
    Upgrade,
    /// Show the owner of each segment
    Segments(segments::SegmentsArgs),
    /// Show the routes that tunnels have learned over BGP
    Routes(routes::RoutesArgs),
    /// Show the status of this node and the cluster
    Status(status::StatusArgs),
    /// Print the URL of the web console, with its token
    Console,
    /// List each connection as up, down or idle, with its last error
    Connections,
    /// List the IKE SAs and Child SAs of the whole cluster
    Sas(sas::SasArgs),
    /// List open and past sessions: which identity had which address, and when
    Sessions(sessions::SessionsArgs),
    /// Delete one SA, or all SAs of a peer or a connection
    Terminate(sa::TerminateArgs),
    /// Send peers to another gateway
    Redirect(redirect::RedirectArgs),
    /// Rekey one SA
    Rekey(sa::SaArgs),
    /// Initiate a connection to a peer
    Initiate(initiate::InitiateArgs),
    /// Show why a peer cannot connect, and the change that would fix it
    Diagnose(diagnose::DiagnoseArgs),
    /// Show why a connected peer and a host cannot reach each other, by following one probe
    Trace(trace::TraceArgs),
    /// Show recent events; -f follows new ones
    Events(events::EventsArgs),
    /// Show or change the log level of running nodes
    Log(log::LogArgs),
    /// Write one peer's IKE and ESP packets to a pcapng file
    Capture(capture::CaptureArgs),
    /// Validate a configuration file and report all errors
    Check(check::CheckArgs),
    /// Manage the replicated gateway configuration
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Manage users: their passwords, groups and expiry
    #[command(subcommand)]
    User(user::UserCommand),
    /// Show what a user may reach, or the rule that allows one destination
    Access(access::AccessArgs),
    /// Create a CA, and issue, renew and revoke certificates
    Pki(pki::PkiArgs),
    /// Write the file that configures a user's VPN client
    Profile(profile::ProfileArgs),
    /// Manage the HTTPS API and its tokens
    #[command(subcommand)]
    Api(api::ApiCommand),
    /// List the changes and the exports of secrets, with their callers
    Audit(audit::AuditArgs),
    /// Make this node a cluster of one, after the majority is lost for good
    Recover(recover::RecoverArgs),
    /// Write the configuration history, secrets and address leases to an encrypted file
    Backup(backup::BackupArgs),
    /// Create a cluster from a backup, with this node as its first member
    Restore(backup::RestoreArgs),
    /// Wait until a condition holds
    Wait(wait::WaitArgs),
    /// Check that this host meets the requirements
    Doctor(doctor::DoctorArgs),
    /// Demonstrate a failover with a gateway and a client on this machine
    Demo(DemoArgs),
    /// Run benchmarks on this machine
    Bench(BenchArgs),
    /// Print the version
    Version,
    /// Print a shell completion script
    Completions(completions::CompletionsArgs),
    /// Print the manual page, or write the pages of all commands
    Man(man::ManArgs),
}

/// The options and output shared by all commands.
#[derive(Debug)]
pub struct Context {
    pub global: Global,
    pub out: Output,
    pub entries: EntryPoints,
}

/// The default timeout of a change whose reply has the only copy of a secret. The change is committed even if the CLI gives up.
const SECRET_TIMEOUT: Duration = Duration::from_secs(60);

impl Context {
    /// Returns the timeout for one reply from the daemon.
    pub fn timeout(&self) -> Duration {
        self.global.timeout.unwrap_or(Duration::from_secs(5))
    }

    /// Makes one call to the daemon, within the timeout.
    pub fn call<R: Request>(&self, request: R) -> Result<R::Response, UserError> {
        self.client()?.call(request, self.timeout())
    }

    /// Like `call`, with another default for `--timeout`.
    pub fn slow_call<R: Request>(&self, request: R, default: Duration) -> Result<R::Response, UserError> {
        self.client()?.call(request, self.global.timeout.unwrap_or(default))
    }

    /// Warns if no connected peer has exactly this identity, but one has a similar one.
    pub fn suggest_peers(&self, peer: &str) {
        // A daemon of an older release does not know the call, and the command works without it.
        let similar = self.call(call::SimilarPeers { peer: peer.to_owned() }).ok();
        if let Some(question) = similar.and_then(|similar| similar.question()) {
            self.out.warn(&format!("note: no connected peer is {peer:?}; {question}"));
        }
    }

    /// Polls the status of a daemon that is restarting, and whose socket is briefly unavailable. Returns whether
    /// `holds` became true within `limit`.
    pub fn await_status(&self, limit: Duration, holds: fn(Status) -> bool) -> bool {
        const POLL_INTERVAL: Duration = Duration::from_millis(50);
        let started = Instant::now();
        while !self.call(call::Status).is_ok_and(holds) {
            if started.elapsed() > limit {
                return false;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        true
    }

    /// Prints the result of a command that has succeeded; see `Output::document`.
    pub fn finish<T: Serialize>(
        &self,
        body: &T,
        human: impl FnOnce(&T) -> String,
        rows: impl FnOnce(&T) -> Rows,
    ) -> Result<Exit, UserError> {
        self.out.document(body, human, rows).map(|()| Exit::Done)
    }

    /// Like `finish`, for a committed change that may withdraw access. Exits with 7 if a running node does not enforce it yet.
    pub fn finish_change<T: Serialize>(
        &self,
        (body, unanswered): (&T, &[node_api::Unanswered]),
        human: impl FnOnce(&T) -> String,
        rows: impl FnOnce(&T) -> Rows,
    ) -> Result<Exit, UserError> {
        let committed = |error: UserError| UserError {
            what: format!("the change is committed; {}", error.what),
            ..error
        };
        self.out.document(body, human, rows).map_err(committed)?;
        // The rows have no place for them.
        if self.out.format == node_api::output::Format::Tsv && !unanswered.is_empty() {
            self.out.warn(user::text::unanswered(unanswered).trim_end());
        }
        let late =
            unanswered.iter().filter(|it| it.still_serving).map(|it| format!("{}: {}", it.node, it.why));
        let late: Vec<String> = late.collect();
        if late.is_empty() {
            return Ok(Exit::Done);
        }
        self.out
            .warn(&format!("warning: the change is committed, but not yet in force on {}", late.join(", ")));
        Ok(Exit::TimedOut)
    }

    /// Returns whether a person would see a question, and can answer it.
    pub fn has_terminal(&self) -> bool {
        std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
    }

    pub fn client(&self) -> Result<Client, UserError> {
        match self.global.remote.open()? {
            Some(remote) => Ok(Client::remote(remote)),
            None => Client::connect(&self.global.socket),
        }
    }
}

/// Runs the CLI with the process arguments.
pub fn main(entries: EntryPoints) -> ExitCode {
    ExitCode::from(main_with(std::env::args_os(), entries).code())
}

/// Like `main`, with explicit arguments.
pub fn main_with(args: impl IntoIterator<Item = OsString>, entries: EntryPoints) -> Exit {
    let cli = match parse_arguments(args.into_iter().collect()) {
        Ok(cli) => cli,
        Err(error) => {
            // Help and version output are not errors, and neither is a closed pipe.
            let _ = error.print();
            return if error.use_stderr() { Exit::Usage } else { Exit::Done };
        }
    };
    let out = Output::new(cli.global.output, cli.global.quiet);
    let context = Context { global: cli.global, out, entries };
    let exit = execute(cli.command, &context).unwrap_or_else(|user_error| {
        stderr::print(Level::ERROR, &context.out.render_error(&user_error));
        user_error.exit
    });
    stderr::flush();
    exit
}

/// A typed `--socket` overrides `PONTOON_API`, and a typed token is never ignored in favour of the socket.
fn parse_arguments(args: Vec<OsString>) -> Result<Cli, clap::Error> {
    let matches = help::with_groups(Cli::command()).try_get_matches_from(args)?;
    let mut cli = Cli::from_arg_matches(&matches)?;
    let is_typed = |id: &str| matches.value_source(id) == Some(ValueSource::CommandLine);
    cli.global.is_socket_typed = is_typed("socket");
    cli.global.remote.api.take_if(|url| !is_typed("api") && (url.is_empty() || is_typed("socket")));
    if cli.global.remote.api.is_none() && (is_typed("api_token_file") || is_typed("api_ca")) {
        let kind = clap::error::ErrorKind::MissingRequiredArgument;
        return Err(Cli::command().error(kind, "--api-token-file and --api-ca need --api"));
    }
    Ok(cli)
}

fn execute(command: Command, context: &Context) -> Result<Exit, UserError> {
    match command {
        Command::Setup(args) => setup::execute(&args, context),
        Command::Run(args) => run::execute(&args, context),
        Command::Guard(args) => guard::execute(&args, context),
        Command::Prepare(args) => prepare::execute(&args),
        Command::Init(args) => init::execute(args, context),
        Command::Members(args) => members::execute(args, context),
        Command::Rotate(args) => rotate::execute(&args, None, Vec::new(), context),
        Command::Upgrade => upgrade::execute(context),
        Command::Segments(args) => segments::execute(args, context),
        Command::Routes(args) => routes::execute(args, context),
        Command::Status(args) => status::execute(&args, context),
        Command::Console => console::execute(context),
        Command::Connections => connections::execute(context),
        Command::Sas(args) => sas::execute(args, context),
        Command::Sessions(args) => sessions::execute(args, context),
        Command::Redirect(args) => redirect::execute(args, context),
        Command::Terminate(args) => sa::terminate(args, context),
        Command::Rekey(args) => sa::rekey(&args, context),
        Command::Events(args) => events::execute(&args, context),
        Command::Log(args) => log::execute(&args, context),
        Command::Capture(args) => capture::execute(&args, context),
        Command::Check(args) => check::execute(&args, context),
        Command::Config(command) => config::execute(command, context),
        Command::User(command) => user::execute(command, context),
        Command::Access(args) => access::execute(args, context),
        Command::Pki(args) => pki::execute(args, context),
        Command::Profile(args) => profile::execute(&args, context),
        Command::Api(command) => api::execute(command, context),
        Command::Audit(args) => audit::execute(&args, context),
        Command::Recover(args) => recover::execute(args, context),
        Command::Backup(args) => backup::backup(args, context),
        Command::Restore(args) => backup::restore(&args, context),
        Command::Wait(args) => wait::execute(&args, context),
        Command::Doctor(args) => doctor::execute(&args, context),
        Command::Demo(args) => (context.entries.demo)(&args, &context.out).map(|()| Exit::Done),
        Command::Version => version::execute(context),
        Command::Completions(args) => completions::execute(&args, context),
        Command::Man(args) => man::execute(&args, context),
        Command::Token(command) => join::token(command, context),
        Command::Join(args) => join::join(args, context),
        Command::Leave(args) => leave::execute(args, context),
        Command::Drain(args) => drain::drain(args, context),
        Command::Undrain(args) => drain::undrain(args, context),
        Command::Initiate(args) => initiate::execute(args, context),
        Command::Diagnose(args) => diagnose::execute(args, context),
        Command::Trace(args) => trace::execute(args, context),
        Command::Bench(args) => (context.entries.bench)(&args, &context.out).map(|()| Exit::Done),
    }
}
