//! Formats the transcript: one line per decision, plus the output of `show`.

use super::Runner;
use crate::harness::fake::TASKS;
use forge_event::{Abandonment, Credits, Digest, ShardId, unit};
use forge_projections::RowOutcome;
use forge_projections::adapter::TaskAdapter;
use forge_projections::explain::{Audience, Explainer};
use forge_projections::export::Exported;
use serde_json::Value;

/// Formats `[[0,3],[7,7]]` as `0-3,7`.
fn runs(value: &Value) -> String {
    let run = |run: &Value| match (run[0].as_u64(), run[1].as_u64()) {
        (first, last) if first == last => run[0].to_string(),
        _ => format!("{}-{}", run[0], run[1]),
    };
    value.as_array().map_or(String::new(), |list| list.iter().map(run).collect::<Vec<_>>().join(","))
}

/// Formats a count with its noun, such as `1 shard` or `2 shards`.
fn pluralize(number: &Value, noun: &str) -> String {
    format!("{number} {noun}{}", if *number == 1 { "" } else { "s" })
}

/// Converts a timestamp to seconds since the start of the script.
fn seconds(time: &str) -> f64 {
    let clock = time.trim_end_matches('Z').split_once('T').map_or("", |(_, clock)| clock);
    let seconds = clock.split(':').fold(0.0, |sum, part| sum * 60.0 + part.parse::<f64>().unwrap_or(0.0));
    seconds - crate::harness::START.0 as f64 / 1000.0
}

/// Formats a remedy as the CLI shows it.
pub(super) fn suggestion(remedy: forge_projections::Remedy) -> String {
    format!("  suggestion: {}", forge_api::remedy::Suggestion::from(remedy).for_cli())
}

impl Runner {
    pub(super) fn record_decisions(&mut self) {
        let decisions = self.hub.exported.iter().filter(|e| e.derived);
        let lines: Vec<String> = decisions.map(|e| self.decision(e)).collect();
        self.transcript.extend(lines);
    }

    /// Returns the script's name for an id, or the id itself if it has none.
    pub(super) fn name_of(&self, id: &str) -> String {
        let jobs = self.jobs.iter().map(|(name, id)| (name, id.to_string()));
        let agents = self.agents.iter().map(|(name, id)| (name, id.to_string()));
        let providers = self.providers.iter().map(|(name, id)| (name, id.to_string()));
        let known = jobs.chain(agents).chain(providers).find(|(_, known)| known == id);
        known.map_or(id.to_string(), |(name, _)| name.clone())
    }

    /// Formats a decision, such as `17 at 0s shard.assigned: j/0-2 to a until 120s, attempt 1 (because of 16)`.
    fn decision(&self, e: &Exported) -> String {
        let data = e.data.to_json();
        let text = |field: &str| match &data[field] {
            Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        let job = self.name_of(e.subject.as_deref().unwrap_or_default());
        let shards = || format!("{job}/{}", runs(&data["shards"]));
        let agent = self.name_of(&text("agent"));
        let attempt = text("attempt");
        let what = match e.name {
            "job.admitted" => format!("{job} for at most {} credits", text("reserved")),
            "job.succeeded" => format!("{job} with {}", pluralize(&data["verification"]["structural"], "shard")),
            "job.failed" => format!("{job} with {}: {}", text("code"), text("detail")),
            "job.cancelled" if data["reason"].is_null() => job,
            "job.cancelled" => format!("{job} because {}", text("reason")),
            "shard.assigned" => {
                let role = if text("role") == "work" { String::new() } else { format!(", {}", text("role")) };
                format!("{} to {agent} until {}s, attempt {attempt}{role}", shards(), seconds(&text("deadline")))
            }
            "shard.requeued" => format!("{} after attempt {attempt}: {}", shards(), text("reason")),
            "job.retired" => self.name_of(&text("job")),
            "shard.skipped" | "results.doubted" => shards(),
            "shard.abandoned" => format!("{} on {agent} with {}: {}", shards(), text("code"), text("detail")),
            "job.agent_excluded" => format!("{agent} from {job} until {}s", seconds(&text("until"))),
            "job.agent_readmitted" => format!("{agent} to {job}"),
            "lease.expired" => format!("{} on {agent}, attempt {attempt}", shards()),
            "move.requested" => format!("{job}/{} from {agent} to {}", text("shard"), self.name_of(&text("target"))),
            "preemption.ordered" => {
                format!("{job}/{} on {agent} for {}", text("shard"), self.name_of(&text("for_job")))
            }
            "lease.revoked" => format!("{} on {agent}, attempt {attempt}, {}", shards(), text("reason")),
            "result.accepted" => format!("{} from {agent}, attempt {attempt}", shards()),
            "result.rejected" => format!("{} from {agent}, attempt {attempt}, {}", shards(), text("code")),
            "credit.reserved" => format!("{} for {job}", text("amount")),
            "credit.released" | "credit.refunded" => format!("{} from {job}", text("amount")),
            "credit.accrued" => {
                let results = pluralize(&data["count"], "result");
                let provider = self.name_of(&text("provider"));
                format!("{} for {results} of {job}, {} to provider {provider}", text("charge"), text("payout"))
            }
            "stages.compared" if data["changed"].is_null() => format!("{job} has the same results as before"),
            "stages.compared" => format!("{job} has different results in stage {}", text("changed")),
            "credit.posted" => format!("{} for {agent}, {}", text("amount"), text("reason")),
            "credit.forfeited" | "credit.returned" | "credit.shared" => format!("{} by {agent}", text("amount")),
            "credit.voided" => {
                let back = |field: &str| data["entries"][0][field].as_str().unwrap_or_default().to_string();
                format!("{} for {job} back to {}", back("amount"), back("account"))
            }
            "spot_check.chosen" => format!("{} on {agent}, attempt {attempt}", shards()),
            "spot_check.abandoned" => format!("{}, {}", shards(), text("reason")),
            "task.settled" => {
                let [agreeing, outvoted] = ["agreeing", "outvoted"].map(|field| {
                    let ids = data[field].as_array().into_iter().flatten().filter_map(Value::as_str);
                    Vec::from_iter(ids.map(|id| self.name_of(id))).join(", ")
                });
                let verdict = if data["is_confirmed"] == true { "confirmed" } else { "unconfirmed" };
                format!("{job}/{} {verdict}, agreeing [{agreeing}], outvoted [{outvoted}]", text("task"))
            }
            "shard.verified" => format!("{}, attempt {attempt}", shards()),
            "agent.proven_wrong" => {
                format!("{job} for {}/{}, strike {}", self.name_of(&text("job")), text("shard"), text("strike"))
            }
            "agent.forgotten" | "provider.suspended" => job,
            "machine.requested" | "pool.lost" | "pool.forgotten" => format!("pool {}", text("pool")),
            "machine.ended" => format!("machine {}, {}", text("machine"), text("reason")),
            "enrolment.forgotten" => format!("token {}", text("enrolment")),
            "agent.released" => format!("{job} is {}, {}", text("to"), text("reason")),
            "agent.quarantined" | "agent.removed" => format!("{job}, {}", text("reason")),
            _ => data.to_string(),
        };
        let at = (e.place.at.0 - crate::harness::START.0) as f64 / 1000.0;
        let causes = if e.causes.is_empty() { e.cause.into_iter().collect() } else { e.causes.clone() };
        let causes: Vec<String> = causes.iter().map(|cause| cause.to_string()).collect();
        format!("{} at {at}s {}: {what} (because of {})", e.place.index, e.name, causes.join(", "))
    }

    /// Appends part of the state to the transcript.
    pub(super) fn show(&mut self, what: &[&str]) {
        let world = &self.hub.follower;
        let text = match *what {
            ["ledger"] => {
                let balances = world.ledger.balances();
                balances.map(|(a, n)| format!("{a} {}", unit::signed(n))).collect::<Vec<_>>().join("\n")
            }
            ["job", name] => {
                let id = self.jobs[name];
                let job = world.jobs.get(id).expect("the job should exist");
                let ended = job.ended_at.map(|at| format!(" at {}s", at.since(crate::harness::START).0 / 1000));
                format!(
                    "{name} {}{}: {} shards planned, {} leased, {} accepted, {} folded; {} credits charged",
                    job.state.name(),
                    ended.unwrap_or_default(),
                    job.shard_count,
                    job.in_flight_count,
                    job.accepted_count,
                    job.folded_count,
                    Credits(job.charged)
                )
            }
            ["rows", "of", name] => {
                let lines = self.hub.rows.of(self.jobs[name]).map(|row| {
                    let outcome = match &row.outcome {
                        RowOutcome::Result(result) => format!("{:?}", TASKS.outcomes(result)[0].verdict),
                        RowOutcome::Cancelled => "Cancelled".into(),
                        RowOutcome::Abandoned(Abandonment::Disputed) => "Disputed".into(),
                        RowOutcome::Abandoned(cause) => format!("Abandoned ({})", cause.code()),
                    };
                    let [job, agent] = [row.ran_as().0.to_string(), row.agent.to_string()].map(|id| self.name_of(&id));
                    format!("{job}/{}: {outcome} on {agent}, attempt {}, at {}\n", row.task, row.attempt, row.recorded)
                });
                lines.collect::<String>() + "(end of rows)"
            }
            ["checks", "of", name] => self.checks_of(name),
            ["traces", "of", name] => {
                format!("{name} is mentioned in {:?}", crate::harness::traces(world, self.jobs[name]))
            }
            ["agent", name] => {
                let id = self.agents[name];
                let worker = &world.scheduler.fleet()[id];
                let chain = &world.aggregation.chains()[id];
                format!(
                    "{name} {:?}: session {}, {} of {} leases, {} of {} results signed",
                    world.agent_state(id),
                    world.agents[id].epoch,
                    worker.leases,
                    worker.window,
                    chain.signed,
                    chain.position()
                )
            }
            ["verdict", name] => match world.verification.trust().last_verdict(self.agents[name]) {
                Some(index) => format!("the last verdict against {name} is event {index}"),
                None => format!("there is no verdict against {name}"),
            },
            ["key", key] => {
                let project = world.tenants.idempotency_scope(Some(self.hub.key));
                match world.tenants.prior_request(project, Digest::of(key.as_bytes()), self.hub.clocks().elapsed) {
                    Some(first) => format!("key {key} was used at {}", first.index),
                    None => format!("key {key} is unknown"),
                }
            }
            ["rates"] => {
                let rates = world.scheduler.timing_profiles().map(|(key, profile)| {
                    let kind = &key.kind;
                    let class = &key.cpu_class;
                    let rate = profile.units_per_second();
                    format!("{kind} on {class}: {rate} units/s after {} grants", profile.grants)
                });
                rates.collect::<Vec<_>>().join("\n")
            }
            ["memory", "of", name] => {
                let id = self.projects[name];
                let used = world.accumulator_bytes_by_project().remove(&id).unwrap_or(0);
                let project = world.tenants.project(id).expect("the project should exist");
                let charged = world.jobs.load(id).accumulator_bytes;
                let max = project.accumulator_bytes_max();
                format!("accumulators of {name} use {used} bytes; {charged} of {max} are reserved")
            }
            ["blobs", "of", name] => self.blobs_of(self.projects[name]),
            ["size"] => {
                let bytes = postcard::to_vec(world).expect("the state should serialize").len();
                format!("the state takes less than {} KiB", (bytes / 1024 + 1).next_power_of_two())
            }
            ["cost", "of", name] => {
                let cost =
                    Explainer(world).job(self.jobs[name], Audience::Client).and_then(|explanation| explanation.cost);
                let cost = cost.expect("the job should be planned");
                let max = cost.max.map_or("no maximum".into(), |max| format!("at most {max}"));
                format!("{name}: {} credits for the stages planned so far, {max}", cost.planned)
            }
            ["why", name] => self.explanation(name),
            _ => panic!("cannot show {}", what.join(" ")),
        };
        self.transcript.extend(text.lines().map(String::from));
    }

    /// Describes how far the results of a job's tasks can be relied on.
    fn checks_of(&self, name: &str) -> String {
        let verification = &self.hub.follower.verification;
        let id = self.jobs[name];
        let job = &self.hub.follower.jobs[id];
        let shown = Vec::from_iter(self.hub.rows.of(id).filter(|row| job.shows(row)).map(|row| row.task));
        let marked = self.hub.rows.of(id).filter(|row| verification.is_marked(job.project(), row));
        let marked = Vec::from_iter(marked.map(|row| row.task));
        let recalled = verification.recalled_at(job).map_or(String::new(), |index| format!("; recalled at {index}"));
        let has_mixed_classes = job.task_verification().is_some_and(|state| state.has_mixed_classes);
        let classes = if has_mixed_classes { ", across CPU classes" } else { "" };
        let independence = job.independence();
        format!("{name}: independence {independence:?}{classes}; tasks shown {shown:?}, marked {marked:?}{recalled}")
    }

    /// Explains the state of a job (`j`), a shard (`j/3`) or an agent (`a`).
    fn explanation(&self, what: &str) -> String {
        let world = &self.hub.leader.world;
        let (name, shard) = what.split_once('/').map_or((what, None), |(name, shard)| (name, Some(shard)));
        let explained = match (self.jobs.get(name), shard) {
            (Some(job), None) => Explainer(world).job(*job, Audience::Operator),
            (Some(job), Some(shard)) => {
                Explainer(world).shard(ShardId { job: *job, shard: shard.parse().unwrap() }, Audience::Operator)
            }
            (None, _) => Explainer(world).agent(self.agents[name], Audience::Operator),
        };
        let e = explained.unwrap_or_else(|| panic!("`{what}` does not exist"));

        let since = e.since_index.map_or(String::new(), |index| format!(" since {index}"));
        let mut lines = vec![format!("{what} is {} ({}{since}): {}", e.state, e.reason, e.headline)];
        if !e.funnel.is_empty() {
            let steps: Vec<String> = e.funnel.iter().map(|s| format!("{} {}", s.filter, s.remaining)).collect();
            lines.push(format!("  {}", steps.join(" > ")));
        }
        for agent in &e.agents {
            let by = agent.excluded_by.as_ref().map_or(String::new(), |by| format!(" by {by}"));
            let runs = agent.lease.map_or(String::new(), |runs| format!(", running {runs}"));
            lines.push(format!("  {} {}{by}{runs}", self.name_of(&agent.id.to_string()), agent.verdict));
        }
        if let Some(at) = e.latest_start {
            let holders = e.holders.iter().filter_map(|it| {
                Some(format!("{} has {}", self.name_of(&it.person?.0.to_string()), it.resources.cpus))
            });
            lines.push(format!(
                "  starts within {}s; CPUs: {}",
                at.since(world.at).0 / 1000,
                Vec::from_iter(holders).join(", ")
            ));
        }
        lines.extend(e.suggestions.into_iter().map(suggestion));
        lines.join("\n")
    }
}
