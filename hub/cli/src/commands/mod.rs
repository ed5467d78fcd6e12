//! The commands, one file for each noun.

pub mod agents;
pub mod blob;
mod change;
pub mod cluster;
pub mod context;
pub mod job;
mod job_filters;
pub mod job_lines;
pub mod key;
pub mod ledger;
pub mod local;
pub mod log;
mod logs;
pub mod offline;
mod plan;
mod plot;
pub mod project;
pub mod provider;
mod serve;
mod submit;
mod trace;

use crate::args::{Cli, Command, Global};
use crate::client::Client;
use crate::contexts::{self, Contexts};
use crate::fail::{Failure, INTERRUPTED, OTHER};
use crate::{output, top};
use clap::CommandFactory;
use forge_event::EventIndex;
use std::io::IsTerminal;

/// The exit code of a command, or why it failed.
pub type CommandResult = Result<u8, Failure>;

/// The client and the global flags of a command that uses a hub.
pub struct Session {
    pub client: Client,
    pub global: Global,
}

/// Runs a command.
pub fn run(cli: Cli) -> CommandResult {
    let Cli { global, command } = cli;
    match command {
        Command::Context(verb) => context::run(&global, verb),
        Command::Dev(args) => local::run_dev(&global, args),
        Command::Demo(options) => local::run_demo(&options),
        Command::Hub(verb) => local::run_hub(&global, verb),
        Command::Log(log::Verb::Verify { file }) => offline::run(global.output, &file, None, false),
        Command::Log(log::Verb::Replay { file, until }) => {
            offline::run(global.output, &file, until.map(EventIndex), true)
        }
        Command::Log(log::Verb::Serve { file, listen }) => serve::run(global.output, &file, listen),
        Command::Agent(verb) => local::run_agent(&global, verb),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "forge", &mut script);
            output::raw(&script);
            Ok(0)
        }
        remote => {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.map_err(|e| Failure::new(OTHER, "runtime", format!("starting: {e}")))?;
            runtime.block_on(async {
                tokio::select! { biased;
                    // Some commands handle Ctrl-C themselves, and see it first.
                    done = run_with_client(global, remote) => done,
                    _ = tokio::signal::ctrl_c() => Err(Failure::silent(INTERRUPTED)),
                }
            })
        }
    }
}

async fn run_with_client(global: Global, command: Command) -> CommandResult {
    let (name, context) = contexts::resolve(&global)?;
    let client = Client::new(name.clone(), context, &global)?;
    let session = Session { client, global };
    let done = run_command(&session, command).await;
    // URLs from the command line may belong to another cluster.
    if session.global.url.is_empty() {
        // The command succeeds even if the URLs cannot be saved.
        let _ = Contexts::save_nodes(&name, session.client.learnt());
    }
    done
}

async fn run_command(session: &Session, command: Command) -> CommandResult {
    match command {
        Command::Submit(submit) => job::submit(session, submit).await,
        Command::Watch(argument) => job::watch(session, &argument.id).await,
        Command::Explain(argument) => job::explain(session, &argument.id).await,
        Command::Jobs(list) => job::run(session, job::Verb::List(list)).await,
        Command::Top => top::run(session).await,
        Command::Job(verb) => job::run(session, verb).await,
        Command::Log(verb) => log::run(session, verb).await,
        Command::Cluster { verb } => {
            cluster::run(session, verb.unwrap_or(cluster::Verb::Status { local: false })).await
        }
        Command::Agents { verb } => agents::run(session, verb.unwrap_or(agents::LIST)).await,
        Command::Project(verb) => project::run(session, verb).await,
        Command::Provider(verb) => provider::run(session, verb).await,
        Command::Blob(verb) => blob::run(session, verb).await,
        Command::Key(verb) => key::run(session, verb).await,
        Command::Ledger(verb) => ledger::run(session, verb).await,
        Command::Context(_)
        | Command::Completions { .. }
        | Command::Dev(_)
        | Command::Demo(_)
        | Command::Hub(_)
        | Command::Agent(_) => unreachable!("handled without a client"),
    }
}

/// Whether to ask for confirmation. Programs without a terminal are not asked.
pub fn is_interactive(yes: bool) -> bool {
    !yes && std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

/// Asks for confirmation of a change that cannot be undone.
pub fn confirm(yes: bool, what: &str) -> Result<(), Failure> {
    if !is_interactive(yes) {
        return Ok(());
    }
    match matches!(&*output::prompt(&format!("{what}? This cannot be undone. [y/N]")), "y" | "Y" | "yes") {
        true => Ok(()),
        false => Err(Failure::usage("nothing was done")),
    }
}
