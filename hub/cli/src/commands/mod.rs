//! Command implementations, one module per command group.

pub mod agent;
pub mod agents;
pub mod args;
pub mod audit;
pub mod backup;
pub mod blob;
mod books;
mod cluster;
mod cluster_settings;
mod cluster_upgrade;
pub mod context;
pub mod dashboard;
mod deletion;
mod doctor;
mod export;
mod follow;
pub mod help;
pub mod invite;
pub mod job;
mod job_audit;
mod journal;
pub mod key;
pub mod ledger;
pub mod local;
mod payout;
pub mod pool;
mod pool_list;
pub mod project;
pub mod provider;
mod prune;
mod receipt;
pub mod run;
mod service;
pub mod stability;
mod usage;
pub mod user;

use crate::arguments::global::Global;
use crate::jobs::explain;
use crate::local::offline::Expected;
use crate::local::{offline, serve};
use crate::session::Session;
use crate::session::contexts::{self, Contexts};
use crate::terminal::fail::{AUTH, CommandResult, Failure, INTERRUPTED, OTHER, UNREACHABLE};
use crate::terminal::output;
use args::{Cli, TopLevel};
use clap::CommandFactory;
use forge_event::EventIndex;

/// Runs a command.
pub fn run(cli: Cli) -> CommandResult {
    let Cli { global, command } = cli;
    if global.in_project.is_some() && affects_all_projects(&command) {
        return Err(Failure::usage("this command applies to all projects, so it does not accept `--in-project`")
            .with_fix("to apply it to all projects, leave out `--in-project`")
            .with_fix("to change one project's retention or quota, use `forge project set PROJECT`"));
    }
    match command {
        TopLevel::Context(verb) => context::run(&global, verb),
        TopLevel::Join { invitation } => local::block(invite::join(global, &invitation))?,
        TopLevel::Dev(args) => local::run_dev(&global, args),
        TopLevel::Demo(options) => local::run_demo(&global, &options),
        TopLevel::Hub(verb) => local::run_hub(&global, verb),
        TopLevel::Audit(audit::Verb::Verify { files, head, receipt, results, to_event, write_json, with }) => {
            let receipt = receipt.map(|file| receipt::open(&global, &file)).transpose()?;
            receipt.iter().for_each(receipt::warn_if_recalled);
            let expected = receipt.map(Expected::Receipt).or(head.map(Expected::Head));
            offline::run(
                global.format,
                &files,
                expected.as_ref(),
                to_event.map(EventIndex),
                results,
                write_json.as_deref(),
                &with,
            )
        }
        TopLevel::Audit(audit::Verb::Receipt(check)) => receipt::check(&global, &check),
        TopLevel::Backup(backup::Verb::Verify { backup }) => backup::verify(&global, &backup),
        TopLevel::Backup(backup::Verb::Restore { backup, data, allow_incomplete, flags }) => {
            backup::restore(&global, &backup, &data, flags.settings(), allow_incomplete)
        }
        TopLevel::Audit(audit::Verb::Serve { file, listen }) => serve::run(global.format, &file, listen),
        TopLevel::Key(key::Verb::Create { data: Some(data), .. }) => local::create_admin_key(&global, &data),
        TopLevel::Agent(verb) if verb.is_local() => agent::run(&global, verb),
        TopLevel::Pool(pool::Verb::Run(options)) => pool::run(&global, &options),
        TopLevel::Pool(pool::Verb::Install(options)) => pool::install(&global, &options),
        TopLevel::Uninstall(options) => service::uninstall(global.format, &options),
        TopLevel::Job(job::Verb::Reproduce(job::reproduce::Reproduce { run: Some(options), .. })) => {
            local::block(job::reproduce::run(options))?
        }
        TopLevel::Doctor(options) => doctor::run(&global, options),
        TopLevel::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "forge", &mut script);
            output::raw(&script);
            Ok(0)
        }
        remote => {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime
                .map_err(|e| Failure::new(OTHER, "runtime", format!("failed to start the async runtime: {e}")))?;
            // `forge run` without `--each` handles Ctrl-C itself: it first completes its submission, so that it can
            // tell the user the job's ID.
            let is_single_run = matches!(&remote, TopLevel::Run(options) if options.is_single());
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

/// Returns whether a command changes or exports every project's data, although it could be mistaken for one project's.
fn affects_all_projects(command: &TopLevel) -> bool {
    matches!(
        command,
        TopLevel::Cluster { verb: Some(cluster::Verb::Set(_)) }
            | TopLevel::Audit(audit::Verb::Prune(_) | audit::Verb::Export { .. })
            | TopLevel::Backup(_)
            | TopLevel::Ledger(ledger::Verb::Prices { set: Some(_), .. })
            | TopLevel::Ledger(ledger::Verb::Statement { journal: Some(_), .. })
    )
}

/// Runs a command against the selected context's hub, and adds advice to a missing key or an unreachable hub.
async fn run_with_client(global: Global, command: TopLevel) -> CommandResult {
    let (name, context) = contexts::resolve(&global)?;
    let session = Session::new(&context, global)?;
    let done = run_command(&session, command).await;
    // Save the discovered node URLs in the context, unless `--url` was given, which may point to a different cluster.
    if session.global.url.is_empty() {
        // Best effort: a read-only configuration must not fail the command.
        let _ = Contexts::save_nodes(&name, session.client.discovered());
    }
    done.map_err(|failure| match failure.exit {
        AUTH if context.key.is_none() => {
            failure.with_fix("no API key is configured; pass `--key`, set FORGE_KEY, or run `forge context set`")
        }
        _ if failure.code() == UNREACHABLE => failure.with_context(&format!("context \"{name}\"")),
        _ => failure,
    })
}

async fn run_command(session: &Session, command: TopLevel) -> CommandResult {
    match command {
        TopLevel::Run(options) => run::run(session, &options).await,
        TopLevel::Sbatch(script) => run::sbatch::run(session, &script).await,
        TopLevel::Software(crate::software::Verb::Resolve(options)) => crate::software::resolve(session, options).await,
        TopLevel::Submit(submit) => job::submit(session, submit).await,
        TopLevel::Watch(argument) => job::watch(session, &argument.id).await,
        TopLevel::Explain(arguments) => explain::run(session, &arguments).await,
        TopLevel::Jobs(list) => job::list(session, list).await,
        TopLevel::Logs(options) => job::logs::run(session, options).await,
        TopLevel::Cancel(options) => job::cancel::run(session, options).await,
        TopLevel::Invite(options) => invite::invite(session, options).await,
        TopLevel::Usage => usage::run(session).await,
        TopLevel::Dashboard(options) => dashboard::run(session, &options).await,
        TopLevel::Job(verb) => job::run(session, verb).await,
        TopLevel::Audit(verb) => audit::run(session, verb).await,
        TopLevel::Cluster { verb } => {
            cluster::run(session, verb.unwrap_or(cluster::Verb::Status { local: false, settings: false })).await
        }
        TopLevel::Agent(agent::Verb::Manage(verb)) => agents::run(session, verb).await,
        TopLevel::Backup(backup::Verb::Create { dir, keep, local }) => backup::create(session, &dir, keep, local).await,
        TopLevel::Pool(pool::Verb::List) => pool_list::list(session).await,
        TopLevel::Project(verb) => project::run(session, verb).await,
        TopLevel::Provider(verb) => provider::run(session, verb).await,
        TopLevel::Payout(verb) => payout::run(session, verb).await,
        TopLevel::Blob(verb) => blob::run(session, verb).await,
        TopLevel::User(verb) => user::run(session, verb).await,
        TopLevel::Key(verb) => key::run(session, verb).await,
        TopLevel::Ledger(verb) => ledger::run(session, verb).await,
        TopLevel::Context(_)
        | TopLevel::Completions { .. }
        | TopLevel::Join { .. }
        | TopLevel::Dev(_)
        | TopLevel::Demo(_)
        | TopLevel::Doctor(_)
        | TopLevel::Pool(_)
        | TopLevel::Uninstall(_)
        | TopLevel::Hub(_)
        | TopLevel::Backup(_)
        | TopLevel::Agent(_) => unreachable!("handled without a client"),
    }
}

#[cfg(test)]
mod tests {
    use super::{Cli, affects_all_projects};
    use clap::Parser;

    #[test]
    fn cluster_wide_commands_are_told_from_those_of_a_project() {
        let cases = [
            ("forge cluster set --retention 1s", true),
            ("forge audit prune --older-than 90d --export old", true),
            ("forge audit export all.forge", true),
            ("forge backup create backups", true),
            ("forge ledger prices --set 20", true),
            ("forge ledger statement --journal books", true),
            ("forge ledger statement", false),
            ("forge jobs", false),
        ];
        for (line, expected) in cases {
            let cli = Cli::try_parse_from(line.split(' ')).expect("a valid command");
            assert_eq!(affects_all_projects(&cli.command), expected, "{line}");
        }
    }
}
