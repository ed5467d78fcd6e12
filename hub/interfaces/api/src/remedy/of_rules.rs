//! Converts each `Remedy`, which the hub's rules attach to a rejection or an explanation, to the suggestion that users
//! see.

use super::{Suggestion, size};
use crate::readable::shell_word;
use forge_contract::Remedy;
use forge_event::Requirements;

impl From<Remedy> for Suggestion {
    fn from(remedy: Remedy) -> Suggestion {
        use Remedy::*;
        match remedy {
            Explain(id) => row!("find out what {id} is waiting for", "forge explain {id}", "hub.job('{id}').explain()"),
            WaitFor(id) => row!("wait for {id} first", "forge job wait {id}", "hub.job('{id}').wait()"),
            Resume(id) => row!("resume the job", "forge job resume {id}"),
            Rerun(id) => row!("run the job again", "forge job retry {id}", "hub.job('{id}').retry()"),
            RerunInput(id) => {
                row!(
                    "retry {id}, then rerun the jobs that build on it",
                    "forge job retry {id}",
                    "hub.job('{id}').retry()"
                )
            }
            ReplaceDependency(id, folder) => {
                let folder =
                    folder.map_or(String::new(), |folder| format!(", then --after JOB={}", shell_word(&folder)));
                row!("retry {id}, and use the new job", "forge job retry {id}{folder}", "hub.job('{id}').retry()")
            }
            FindJob => row!("look up the job's ID", "forge jobs", "hub.jobs()"),
            UploadBlob => row!("upload the file first", "forge blob put FILE"),
            AllowWait => {
                row!(
                    "let the job wait for a matching agent (`allow_wait`)",
                    "--allow-wait",
                    "hub.options(allow_wait=True)"
                )
            }
            RaisePriority(id, to) => row!("raise the priority to {to}", "forge job set {id} --priority {to}"),
            RaiseMaxCredits(id, to) => {
                row!("raise the job's limit to at least {to} credits", "forge job set {id} --max-credits {to}")
            }
            Close(id) => {
                row!("close the job if no more tasks will follow", "forge job close {id}", "hub.job('{id}').close()")
            }
            AddCredits { project, amount, has_next_stage } => {
                let project = shell_word(&project);
                let later = if has_next_stage { "; later stages will need more" } else { "" };
                row!("add {amount} credits to the project{later}", "forge project credits {project} {amount}")
            }
            RaiseBlobBytes(project, to) => {
                let project = shell_word(&project);
                row!("raise the project's quota", "forge project set {project} --blob-bytes {to}")
            }
            RaiseBlobCount(project, to) => {
                let project = shell_word(&project);
                row!("raise the project's quota", "forge project set {project} --blob-count {to}")
            }
            DeleteJobs => row!("find finished jobs to delete", "forge blob list --by-job"),
            RaiseShardQuota(project, to) => {
                let project = shell_word(&project);
                row!(
                    "raise the project's quota to {to} running shards or tasks",
                    "forge project set {project} --shards {to}"
                )
            }
            Relax(change, count) => Suggestion { additional_agents: Some(count), ..row!("{change}") },
            AddAgent(_, _, required)
                if let Some(agent) =
                    required.software.first().and_then(|name| forge_tasks::command::software::describe_agent(name)) =>
            {
                row!("connect {agent}")
            }
            AddAgent(filter, kind, required) => {
                let flag = match *required {
                    Requirements { cpus: cpus @ 2.., .. } => Some(format!("--cpus {cpus}")),
                    Requirements { memory_bytes: bytes @ 1.., .. } => Some(format!("--memory {}", size(bytes))),
                    // A quarter of an agent's disk space caches inputs, so it needs 4/3 of what the job requires.
                    Requirements { disk_bytes: bytes @ 1.., .. } => {
                        Some(format!("--disk {}", size(bytes.div_ceil(3).saturating_mul(4))))
                    }
                    _ => required.regions.first().map(|region| format!("--region {}", shell_word(region))),
                };
                let command =
                    flag.or(kind.map(|kind| format!("--kind {kind}"))).map(|flag| format!("forge agent run {flag}"));
                Suggestion { command, ..row!("connect an agent that matches {filter}") }
            }
            UpgradeAgent(feature) => row!("upgrade an agent to the hub's release, which supports `{feature}`"),
            InviteAgent => row!("enrol an agent", "forge invite --agent (or forge invite --provider)"),
            AdaptPool => row!("lower the job's requirements, or run a pool whose machines meet the requirements"),
            RunInCopy => row!(
                "without a shared disk, run in a copy of the folder",
                "forge run --workdir . … (or forge sbatch SCRIPT -- --workdir .)",
                "hub.options(workdir='.')"
            ),
            StartOwnAgent => row!(
                "with a shared disk, start machines of your own",
                "forge pool run --in-place … (or forge agent run --in-place …)"
            ),
            ApproveKey { key, starter } => {
                row!("if you hold {key} yourself, approve it where you use {starter}", "forge key approve {key}")
            }
            RestartOwnAgent => row!(
                "restart your agents or your pool with the key that you use now",
                "forge pool run --in-place … (or forge agent run --in-place …)"
            ),
            TrustProvider(provider) => {
                let provider = shell_word(&provider);
                row!(
                    "if you trust the provider with your environment variables, allow it to run your jobs in place",
                    "forge user set self --allow-provider {provider}"
                )
            }
            LengthenAgents => row!("start an agent or a pool with a longer time limit"),
            SaveCheckpoints => row!("split the task, or run it as a command that saves checkpoints"),
            EnablePreemption => row!("ask an operator to turn on preemption", "forge cluster set --preempt-after 10m"),
            ReleaseAgent => {
                row!("have an operator release an agent from quarantine", "forge agent quarantine --disable AGENT")
            }
            ClearAgent(project, agent) => {
                let project = shell_word(&project);
                let agent = agent.map_or("AGENT".into(), |agent| agent.to_string());
                row!(
                    "if the machine is not faulty, have an administrator clear it to run the project's unverified jobs \
                     again",
                    "forge agent clear {agent} {project}"
                )
            }
            Undrain(id) => {
                row!("lift the drain, so that the agent gets work again", "forge agent drain --disable {id}")
            }
            AllowCommands(project) => {
                let project = shell_word(&project);
                row!(
                    "start an agent that accepts the project's commands, unconfined if it has no sandbox",
                    "forge agent run --allow-project {project} [--sandbox auto]"
                )
            }
            ProvideSecret(name) => {
                row!(
                    "have an agent's owner provide the secret",
                    "forge agent run --secret {name} … (or forge dev --secret {name})",
                    "forge_hub.local(secrets=[\"{name}\"])"
                )
            }
            ProvideVolume(wanted) => {
                let (name, mode) = wanted.split_at(wanted.find(':').unwrap_or(wanted.len()));
                row!("have an agent's owner offer the folder", "forge agent run --volume {name}=PATH{mode} …")
            }
            AllowNetwork(project) => {
                let project = shell_word(&project);
                row!(
                    "run the job without the network, or start an agent that allows it",
                    "forge agent run --allow-project {project} --allow-network"
                )
            }
            AllowAnyProvider(project) => {
                let project = shell_word(&project);
                row!(
                    "if the project's files are not confidential, let any provider compute its built-in jobs",
                    "forge project set {project} --any-provider"
                )
            }
            AllowProvider(project, provider) => {
                let project = shell_word(&project);
                let provider = shell_word(provider.as_deref().unwrap_or("PROVIDER"));
                row!(
                    "allow a provider that you trust with your programs and data",
                    "forge project set {project} --allow-provider {provider}"
                )
            }
        }
    }
}
