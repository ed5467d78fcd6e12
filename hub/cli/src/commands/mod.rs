//! Command implementations, one module per command group.

mod after;
pub mod agents;
pub mod backup;
pub mod blob;
mod change;
pub mod cluster;
mod command_output;
pub mod context;
pub mod dashboard;
mod deletion;
pub mod diagnosis;
pub mod explain;
mod export_file;
mod input_files;
pub mod job;
mod job_filters;
mod job_options;
pub mod job_output;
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
mod prune;
pub mod run;
mod serve;
mod submit;
mod sweep;
mod tasks;
mod trace;

use crate::args::{Cli, Command, Global};
use crate::body::Body;
use crate::client::{Client, Request};
use crate::contexts::{self, Contexts};
use crate::fail::{Failure, INTERRUPTED, OTHER};
use crate::output::{self, Column};
use crate::top;
use clap::CommandFactory;
use forge_event::EventIndex;
use serde::de::DeserializeOwned;
use std::io::IsTerminal;

/// The exit code of a command that ran to completion, or its failure.
pub type CommandResult = Result<u8, Failure>;

/// What a command needs to talk to a hub.
pub struct Session {
    pub client: Client,
    pub global: Global,
}

impl Session {
    /// Sends a request and prints the object that it returns.
    async fn print<T: DeserializeOwned>(&self, request: Request, columns: &[Column<T>]) -> CommandResult {
        let body: Body<T> = self.client.json(request).await?;
        output::object(self.global.output, &body, columns);
        Ok(0)
    }

    /// Prints up to `limit` items of the list at `path`.
    async fn print_list<T: DeserializeOwned>(&self, path: &str, limit: usize, columns: &[Column<T>]) -> CommandResult {
        let page = self.client.list::<T>(path, limit).await?;
        output::list(self.global.output, &page, &page.data, columns);
        if page.next_page_token.is_some() {
            output::hint(self.global.output, &format!("showing the first {limit}; use --limit to see more"));
        }
        Ok(0)
    }
}

/// Runs a command.
pub fn run(cli: Cli) -> CommandResult {
    let Cli { global, command } = cli;
    match command {
        Command::Context(verb) => context::run(&global, verb),
        Command::Dev(args) => local::run_dev(&global, args),
        Command::Demo(options) => local::run_demo(&options),
        Command::Hub(verb) => local::run_hub(&global, verb),
        Command::Log(log::Verb::Verify { files, head }) => offline::run(global.output, &files, head, None, false),
        Command::Backup(backup::Verb::Verify { backup }) => backup::verify(&global, &backup),
        Command::Backup(backup::Verb::Restore { backup, data, allow_incomplete, flags }) => {
            backup::restore(&global, &backup, &data, flags.settings(), allow_incomplete)
        }
        Command::Log(log::Verb::Replay { file, until }) => {
            offline::run(global.output, &[file], None, until.map(EventIndex), true)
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
            let runtime = runtime
                .map_err(|e| Failure::new(OTHER, "runtime", format!("failed to start the async runtime: {e}")))?;
            // It goes on to cancel its job after Ctrl-C.
            let is_single_run = matches!(&remote, Command::Run(options) if options.is_single());
            runtime.block_on(async {
                tokio::select! { biased;
                    // Polled first, so that commands with their own Ctrl-C handling take precedence.
                    done = run_with_client(global, remote) => done,
                    _ = tokio::signal::ctrl_c(), if !is_single_run => Err(Failure::silent(INTERRUPTED)),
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
    // URLs given on the command line may belong to a different cluster than the context.
    if session.global.url.is_empty() {
        // Best effort: a read-only configuration must not fail the command.
        let _ = Contexts::save_nodes(&name, session.client.discovered());
    }
    done
}

async fn run_command(session: &Session, command: Command) -> CommandResult {
    match command {
        Command::Run(options) => run::run(session, &options).await,
        Command::Submit(submit) => job::submit(session, submit).await,
        Command::Watch(argument) => job::watch(session, &argument.id).await,
        Command::Explain { id } => explain::run(session, &id).await,
        Command::Jobs(list) => job::run(session, job::Verb::List(list)).await,
        Command::Top => top::run(session).await,
        Command::Dashboard(options) => dashboard::run(session, &options).await,
        Command::Job(verb) => job::run(session, verb).await,
        Command::Log(verb) => log::run(session, verb).await,
        Command::Cluster { verb } => {
            cluster::run(session, verb.unwrap_or(cluster::Verb::Status { local: false })).await
        }
        Command::Agents { verb } => agents::run(session, verb.unwrap_or(agents::LIST)).await,
        Command::Backup(backup::Verb::Create { dir, keep, local }) => backup::create(session, &dir, keep, local).await,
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
        | Command::Backup(_)
        | Command::Agent(_) => unreachable!("handled without a client"),
    }
}

/// Returns whether to prompt for confirmation, which requires a terminal.
pub fn is_interactive(yes: bool) -> bool {
    !yes && std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

/// Asks the user to confirm an irreversible action.
pub fn confirm(yes: bool, what: &str) -> Result<(), Failure> {
    if !is_interactive(yes) {
        return Ok(());
    }
    match matches!(&*output::prompt(&format!("{what}? This cannot be undone. [y/N]")), "y" | "Y" | "yes") {
        true => Ok(()),
        false => {
            output::err("Aborted; nothing was changed.");
            Err(Failure::silent(OTHER))
        }
    }
}
