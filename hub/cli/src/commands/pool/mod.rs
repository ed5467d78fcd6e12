//! `forge pool …`: machines that start when there is work.

mod options;

use super::local::block;
use super::service;
use crate::arguments::global::Global;
use crate::local::pool::{self, Templates};
use crate::local::service::{Role, Service, Unit, enable_linger};
use crate::session::contexts::{self, Contexts};
use crate::session::{Session, ids, invitation};
use crate::terminal::fail::{AUTH, CommandResult, Failure, NOT_FOUND};
use crate::terminal::logging::init_logging;
use crate::terminal::output;
use clap::Subcommand;
use forge_api::user::User;
use forge_client::Request;
use options::Options;
use serde_json::json;
use std::collections::BTreeMap;
use std::path::Path;

/// Prefixes of the environment variables that a pool's service keeps, for batch systems, Kubernetes, SSH and clouds.
const ENGINE_VARIABLES: &str =
    "SLURM_CONF SLURM_CLUSTERS SBATCH_ PBS_ LSF_ SGE_ KUBE SSH_AUTH_SOCK KRB5 AWS_ AZURE_ CLOUDSDK_ GOOGLE_ POOL_";

const RUN_HELP: &str = "Examples:
  forge pool run slurm --max 20 --cpus 16 --time-limit 4h -- --partition=short
  forge pool run kubernetes --max 50 --cpus 4 --memory 16GiB --image registry.example.org/forge-hub
  forge pool run slurm --max 20 --in-place      for `forge sbatch`, on a shared disk
  forge pool run ssh node1 node2 node3

Without --provider, a provider key or --allow-project, the machines run your project's programs.
SIGTERM or Ctrl-C cancels pending machines. Running ones leave once they are idle.";

const INSTALL_HELP: &str = "\
It takes the options of `forge pool run`, and keeps this shell's context, PATH and other software
settings. Run it again to change them. It needs systemd, but not root.";

#[derive(Subcommand)]
pub enum Verb {
    /// List pools, their machines and their errors
    List,
    /// Start agents with Slurm, Kubernetes or SSH whenever there is work for them
    #[command(after_help = RUN_HELP)]
    Run(Options),
    /// Run a pool as a user service, which survives logout and reboot
    #[command(after_help = INSTALL_HELP)]
    Install(Options),
}

pub fn run(global: &Global, options: &Options) -> CommandResult {
    init_logging("info", global.verbose);
    block(async {
        let Prepared { session, engine, report, .. } = prepare(global, options).await?;
        let listing_interval = options.poll_interval.unwrap_or(engine.templates.poll_interval());
        pool::run(&session.client, engine, report, listing_interval).await.map(|()| 0)
    })?
}

/// A pool that is ready to run.
struct Prepared {
    session: Session,
    engine: pool::Engine,
    report: forge_api::pool::PoolReport,
    /// The name of the project whose programs the pool's agents run because no `--allow-project` was given. `None` if
    /// there is no such default.
    project: Option<String>,
}

/// Checks a pool's options, and looks up the defaults for `--provider` and `--allow-project` if they were not given.
async fn prepare(global: &Global, options: &Options) -> Result<Prepared, Failure> {
    let templates = Templates::load(&options.engine)?;
    options.check(&templates)?;
    let (_, context) = contexts::resolve(global)?;
    let session = Session::new(&context, global.clone())?;
    let (provider, project) = owner(&session, options).await.map_err(|failure| match failure.exit {
        AUTH => failure.with_fix("a pool needs an operator's key, or one from `forge key create NAME --provider NAME`"),
        _ => failure,
    })?;
    let user = if options.agent.commands.in_place { Some(session.user().await?) } else { None };
    let (engine, report) = options.resolve(templates, &service::own_matches(), &provider, project.as_deref(), user)?;
    if report.offer.commands.projects.is_empty() {
        output::warn("without `--allow-project PROJECT`, this pool runs only the built-in kinds of job");
    }
    Ok(Prepared { session, engine, report, project })
}

/// Returns the ID of the pool's provider and, if `--allow-project` gets a default, the name of that project. In that
/// case, this also tells the hub that the project allows the provider's agents to run its programs.
async fn owner(session: &Session, options: &Options) -> Result<(String, Option<String>), Failure> {
    let client = &session.client;
    let user = match client.json::<User>(Request::get("/v1/users/self")).await.map_err(Failure::from) {
        Ok(user) if options.provider.is_none() => user,
        // A provider's key has no user, so `AUTH` and `NOT_FOUND` are expected. The next arm handles them.
        Err(failure) if !matches!(failure.exit, AUTH | NOT_FOUND) => return Err(failure),
        // Use the provider from `--provider`, or else the key's own.
        _ => return Ok((ids::provider(client, options.provider.as_deref()).await?, None)),
    };
    let provider = invitation::team_provider(client).await?;
    if !options.agent.commands.allow_project.is_empty() {
        return Ok((provider, None));
    }
    let project = super::invite::select_project(session, None, &user).await?;
    client.allow_provider(&project.id, &provider).await?;
    Ok((provider, Some(project.name)))
}

/// Installs and starts a user service that runs the pool with the `given` options.
pub fn install(global: &Global, given: &Options) -> CommandResult {
    let Prepared { report, project, .. } = block(prepare(global, given))??;
    let name = &report.name;
    let service = Service::pool(name)?;
    let mut options = service::given_options::<Options>(&service::own_matches())?;
    // Pass the provider and the project to the service explicitly. Resolving their defaults also gives the project's
    // consent to the provider, so each restart would otherwise restore a consent that the project has withdrawn.
    if given.provider.is_none() {
        options.push(format!("--provider={}", report.provider));
    }
    if let Some(project) = project {
        options.push(format!("--allow-project={project}"));
    }
    if Templates::is_built_in(&given.engine) {
        options.push(given.engine.clone());
    } else {
        options.push(service::absolute(Path::new(&given.engine))?.display().to_string());
    }
    options.extend_from_slice(&given.hosts);
    options.push("--".into());
    options.extend_from_slice(&given.arguments);
    let unit = Unit { role: Role::Pool, data: pool::root()?, options, variables: variables(global, given)? };

    enable_linger()?;
    output::note(global.format, &format!("starting {}", service.name));
    service.install(&unit)?;
    if global.format.is_json() {
        output::json(&json!({"service": service.name, "pool": name}));
    } else {
        output::err(&format!("The pool {name} is running; `forge pool list` shows its machines."));
        service::print_commands(&format!("forge uninstall pool --name {name}"), &service);
    }
    Ok(0)
}

/// Returns the environment of a pool's service, which keeps its hub when the user switches to another context.
fn variables(global: &Global, given: &Options) -> Result<BTreeMap<String, String>, Failure> {
    let agent_variable_names = given.agent.commands.variable_names(&crate::local::agent::base_policy());
    let is_for_engine = |name: &str| ENGINE_VARIABLES.split(' ').any(|prefix| name.starts_with(prefix));
    let mut variables =
        service::variables(|name| is_for_engine(name) || agent_variable_names.iter().any(|needed| needed == name));
    if let Some(ca) = &global.ca
        && !ca.is_empty()
    {
        variables.insert("FORGE_CA".into(), service::absolute(Path::new(ca))?.display().to_string());
    }
    if let Some(context) = global.context.clone().or(Contexts::load()?.current) {
        variables.insert("FORGE_CONTEXT".into(), context);
    }
    let urls = global.url.join(",");
    if !urls.is_empty() {
        variables.insert("FORGE_URL".into(), urls);
    }
    if let Some(key) = &global.key {
        variables.insert("FORGE_KEY".into(), key.clone());
    }
    Ok(variables)
}
