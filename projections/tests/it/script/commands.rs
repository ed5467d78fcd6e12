//! The commands of the script language.

use super::{Command, Runner, credits, milliseconds};
use crate::harness::{Hub, fake};
use forge_event::{
    Addresses, AgentClaimed, AgentCleared, AgentDrained, AgentEnrolled, AgentId, AgentLink, AgentLost, AgentStopping,
    AgentUndrained, AgentsObserved, AttemptNumber, AttemptStatus, AttemptsObserved, Capabilities, ClusterRecovered,
    CommandConsent, CreditIssued, CreditRevoked, Dependency, Diagnostic, Digest, DurationMs, EffectFailed,
    EffectFailure, EnrolmentCreated, EnrolmentRevoked, Event, EventIndex, Fact, FailureCode, JobCancelRequested,
    JobChange, JobId, JobLimit, KeyApproved, KeyCreated, KeyId, KeyRevoked, LeaseId, LeasesRenewed, Limits, LostReason,
    NodeAdmitted, NodeId, NodeInvited, NodeLost, Observation, PayoutConfirmed, PayoutRequested, PayoutReturned, Phase,
    ProcessId, ProjectChanged, ProjectConsentSet, ProjectId, ProviderId, RequestOrigin, Requirements, RetentionChanged,
    Reuse, ReviewSettled, Run, Runs, Scope, ShardReportedFailed, TasksAdded, TasksCancelRequested, TrustLevel,
    TrustLevelRequested, UserConsentSet, VerificationChanged, VerificationSetting, Verify,
};
use forge_projections::adapter::TaskVerdict;
use forge_projections::genesis::{ADMIN, PROJECT};
use forge_projections::leader_started;

/// Parses a job name and shard ranges, such as `j/0-3,7`.
fn shards(text: &str) -> (&str, Runs) {
    let (job, shards) =
        text.split_once('/').unwrap_or_else(|| panic!("expected shards such as `j/0-3`, found `{text}`"));
    let runs = shards.split(',').map(|run| {
        let (first, last) = run.split_once('-').unwrap_or((run, run));
        Run { first: first.parse().unwrap(), last: last.parse().unwrap() }
    });
    (job, Runs(runs.collect()))
}

impl Runner {
    /// Runs a command that does not map to a single batch. Returns false for any other command.
    pub(super) fn run_standalone(&mut self, command: &Command<'_>) -> bool {
        match command.words[..] {
            ["wait", time] => {
                let mut exported = Vec::new();
                self.hub.advance(milliseconds(time), |hub| exported.append(&mut hub.exported));
                self.hub.exported = exported;
                self.record_decisions();
            }
            ["skip", time] => self.hub.now = self.hub.now.after(DurationMs(milliseconds(time))),
            ["create", "project", name] => {
                let quota = command.options.get("quota").map(|q| credits(q));
                let id = self.hub.project(command.number("weight", 1) as u16, quota);
                self.projects.insert(name.into(), id);
                if let Some(amount) = command.options.get("credits") {
                    self.hub.issue(id, credits(amount).0);
                }
            }
            ["enrol", kind @ ("anchor" | "agent"), name] => {
                let provider = self.provider(command);
                let id = if kind == "anchor" { self.hub.agent(provider) } else { self.hub.untrusted_agent(provider) };
                self.agents.insert(name.into(), id);
            }
            ["create", "token", name, ..] => {
                let fact = EnrolmentCreated {
                    provider: self.provider(command),
                    anchor: command.has("anchor"),
                    name: None,
                    expires_at: command.options.get("ttl").map(|ttl| self.hub.now.after(DurationMs(milliseconds(ttl)))),
                    uses_max: command.options.get("uses").map(|uses| uses.parse().unwrap()),
                    token_digest: Digest::of(name.as_bytes()),
                };
                self.tokens.insert(name.into(), EventIndex(self.hub.leader.world.head.events + 1));
                self.commit(vec![self.hub.api_fact(fact)]);
            }
            ["plan" | "reduce", job] => {
                let effect = self.hub.leader.effect(self.jobs[job]);
                let (started, outcome) = effect.unwrap_or_else(|| panic!("{job} has no pending effect"));
                self.commit(vec![started.into()]);
                self.commit(vec![outcome.into()]);
            }
            ["use", "key", name] => self.hub.key = self.keys[name],
            ["work"] => self.work(command),
            ["run", "pool", name] => self.run_pool(name, command),
            ["poll", name] => self.poll(name, command),
            ["show", ..] => self.show(&command.words[1..]),
            _ => return false,
        }
        true
    }

    /// Has the agents that a command names return one task each per second, until none of them has a lease.
    fn work(&mut self, command: &Command<'_>) {
        for _ in 0..100 {
            self.run("wait 1s");
            if command.options.keys().all(|name| self.hub.leases(self.agents[*name]).is_empty()) {
                return;
            }
            for (&name, &product) in &command.options {
                let agent = self.agents[name];
                let Some(&lease) = self.hub.leases(agent).first() else { continue };
                let bytes = match product {
                    "failed" => fake::task_result(TaskVerdict::Failed, 1000),
                    byte => fake::good(byte.parse().unwrap()),
                };
                self.hub.deliver(agent, lease, bytes);
                self.record_decisions();
            }
        }
        panic!("the agents keep getting tasks");
    }

    /// Returns the provider that a command names, creating it if necessary.
    pub(super) fn provider(&mut self, command: &Command<'_>) -> ProviderId {
        let name = command.options.get("provider").copied().unwrap_or("v");
        *self.providers.entry(name.into()).or_insert_with(|| self.hub.provider())
    }

    /// Returns the facts for a command. `index` is the log index that the first fact will get.
    pub(super) fn facts(&mut self, command: &Command<'_>, index: EventIndex) -> Vec<Fact> {
        if let Some(fact) = self.deletion_fact(command) {
            return vec![fact];
        }
        let fact = match command.words[..] {
            ["submit", job, ..] => {
                self.jobs.insert(job.into(), JobId::from_event(index));
                self.submission(command)
            }
            ["set", "project", name] => {
                let weight = Some(command.number("weight", 1) as u16);
                let is_unlimited = command.text("unlimited").map(|value| value == "true");
                let project = self.projects[name];
                self.hub.api_fact(ProjectChanged { project, name: command.text("name"), weight, is_unlimited })
            }
            [verb @ ("issue" | "revoke"), amount, "credits", _, project] => {
                let project = self.projects[project];
                let amount = credits(amount);
                let reference = String::new();
                match verb {
                    "issue" => self.hub.api_fact(CreditIssued { project, amount, reference }),
                    _ => self.hub.api_fact(CreditRevoked { project, amount, reference }),
                }
            }
            ["create", "key", name] => {
                self.keys.insert(name.into(), KeyId::from_event(index));
                self.hub.api_fact(KeyCreated {
                    label: name.into(),
                    user: Some(ADMIN),
                    scopes: Scope::ALL.to_vec(),
                    project: Some(PROJECT),
                    digest: Digest::of(name.as_bytes()),
                    ..KeyCreated::default()
                })
            }
            ["approve", "key", name] => self.hub.api_fact(KeyApproved { key: self.keys[name] }),
            ["revoke", "key", name] => self.hub.api_fact(KeyRevoked { key: self.keys[name] }),
            ["claim", agent] => self.hub.api_fact(AgentClaimed { agent: self.agents[agent], user: ADMIN }),
            ["trust", provider] => {
                let provider = self.providers[provider];
                self.hub.api_fact(UserConsentSet { user: ADMIN, provider, is_allowed: true })
            }
            [project, verb @ ("allows" | "disallows"), provider] => {
                let project = self.projects[project];
                let provider = self.providers[provider];
                self.hub.api_fact(ProjectConsentSet { project, provider, is_allowed: verb == "allows" })
            }
            [verb @ ("open" | "shut"), "project", project] => self
                .hub
                .api_fact(forge_event::ProjectOpened { project: self.projects[project], is_open: verb == "open" }),
            ["cancel", "tasks", what] => {
                self.hub.api_fact(TasksCancelRequested { job: self.jobs[shards(what).0], tasks: shards(what).1 })
            }
            ["add", count, "tasks", "to", job] => {
                let job = self.jobs[job];
                let count = count.parse().unwrap();
                self.hub.api_fact(TasksAdded {
                    job,
                    first: self.hub.leader.world.jobs[job].shard_count as u32,
                    spec_patch: b"{}".into(),
                    inputs: Vec::new(),
                    count,
                    plan_body: vec![7],
                })
            }
            ["reuse", "for", job] => self.hub.reused(self.jobs[job]).expect("the job should be a retry"),
            ["close", job] => self.hub.changed(self.jobs[job], vec![JobChange::Closed], None),
            ["cancel", job] => {
                self.hub.api_fact(JobCancelRequested { job: self.jobs[job], reason: command.text("reason") })
            }
            [verb @ ("pause" | "resume" | "set"), job] => {
                let priority = command.options.get("priority").map(|n| JobChange::Priority(n.parse().unwrap()));
                let limits = limits(command).0.into_iter().map(|(limit, amount)| JobChange::Limit(limit, Some(amount)));
                let mut changes: Vec<_> = priority.into_iter().chain(limits).collect();
                if verb != "set" {
                    changes.push(JobChange::Paused(verb == "pause"));
                }
                self.hub.changed(self.jobs[job], changes, command.text("reason"))
            }
            [verb @ ("quarantine" | "release" | "remove"), agent, ..] => {
                let to = match verb {
                    "quarantine" => TrustLevel::Quarantined,
                    "release" => TrustLevel::Probation,
                    _ => TrustLevel::Removed,
                };
                self.hub.api_fact(TrustLevelRequested {
                    agent: self.agents[agent],
                    to,
                    reason: "as scripted".into(),
                    dishonest: command.has("dishonest"),
                    refund: command.has("refund"),
                })
            }

            ["enrol", agent, "with", token] => {
                self.agents.insert(agent.into(), AgentId::from_event(index));
                let enrolment = self.tokens[token];
                let known = self.hub.leader.world.agents.enrolments().get(enrolment);
                let provider = known.map(|known| known.provider).unwrap_or_default();
                AgentEnrolled { provider, anchor: false, public_key: Digest::of(agent.as_bytes()).0, enrolment }.into()
            }
            ["revoke", "token", token] => self.hub.api_fact(EnrolmentRevoked { enrolment: self.tokens[token] }),
            ["drain", agent] => {
                self.hub.api_fact(AgentDrained { agent: self.agents[agent], reason: command.text("reason") })
            }
            ["settle", agent, "with", project] => {
                let refund = credits(command.options["refund"]);
                self.hub.api_fact(ReviewSettled { agent: self.agents[agent], project: self.projects[project], refund })
            }
            ["clear", agent, "for", project] => {
                self.hub.api_fact(AgentCleared { project: self.projects[project], agent: self.agents[agent] })
            }
            ["undrain", agent] => self.hub.api_fact(AgentUndrained { agent: self.agents[agent] }),
            ["configure", "retirement"] => {
                let retire_after = command.text("after").map(|text| DurationMs(milliseconds(&text)));
                self.hub.api_fact(RetentionChanged { retire_after, period: None })
            }
            ["configure", "preemption"] => {
                let preempt_after = command.text("after").map(|text| DurationMs(milliseconds(&text)));
                self.hub.api_fact(forge_event::SchedulingChanged { preempt_after })
            }
            ["configure", "verification"] => {
                let named =
                    VerificationSetting::ALL.into_iter().filter(|setting| command.text(setting.name()).is_some());
                let settings = named.map(|setting| (setting, command.number(setting.name(), 0) as u32)).collect();
                self.hub.api_fact(VerificationChanged { settings })
            }
            [provider, "requests", amount, "credits"] => {
                self.hub.api_fact(PayoutRequested { provider: self.providers[provider], amount: credits(amount) })
            }
            [verb @ ("pay" | "reject"), provider] => {
                let provider = self.providers[provider];
                let payout = self.hub.leader.world.ledger.pending_payout(provider);
                let (payout, amount) =
                    payout.map(|(id, p)| (id, p.amount)).expect("the provider should have a pending payout");
                match verb {
                    "pay" => {
                        self.hub.api_fact(PayoutConfirmed { payout, provider, amount, reference: "bank 1".into() })
                    }
                    _ => self.hub.api_fact(PayoutReturned { payout, provider, reason: "as scripted".into() }),
                }
            }
            ["start", "effect", "of", job] => {
                let effect = self.hub.leader.effect(self.jobs[job]);
                effect.unwrap_or_else(|| panic!("{job} has no pending effect")).0.into()
            }
            [outcome @ ("finish" | "fail"), "effect", "of", job] => {
                let job = self.hub.leader.world.jobs.get(self.jobs[job]).expect("the job should exist");
                let running = job.running.expect("an effect should be running");
                let try_number = command.number("try", u64::from(running.try_number)) as u8;
                if outcome == "finish" {
                    self.hub.leader.outcome(running.effect, try_number).into()
                } else {
                    let code = failure_code(command.text("code"));
                    let failure = EffectFailure::Reported(Diagnostic { code, text: "as scripted".into() });
                    EffectFailed { effect: running.effect, try_number, failure }.into()
                }
            }
            ["add", "node", node] => self.added_node(node.parse().unwrap()),
            [node, "is", "lost"] => NodeLost { node: node.parse().unwrap(), term: 1 }.into(),
            ["recover", node] => {
                let incarnation = EventIndex(command.number("incarnation", 0));
                ClusterRecovered { node: node.parse().unwrap(), wall: self.hub.now, incarnation }.into()
            }
            [node, "leads"] => {
                let term = self.hub.leader.world.cluster.leader().map_or(0, |leader| leader.term) + 1;

                leader_started(node.parse().unwrap(), term).into()
            }
            [agent, ..] if self.agents.contains_key(agent) => self.agent_fact(self.agents[agent], command),
            _ => panic!("unknown command or name: {}", command.words.join(" ")),
        };
        vec![fact]
    }

    fn agent_fact(&self, agent: AgentId, command: &Command<'_>) -> Fact {
        let epoch = command.number("epoch", self.hub.epoch(agent));
        let attempt = command.number("attempt", 1) as u16;
        match command.words[1..] {
            ["joins", ..] => self.joined(agent, command),
            ["disconnects"] => AgentLost { agent, epoch, reason: LostReason::Disconnected }.into(),
            ["leaves"] => AgentLost { agent, epoch, reason: LostReason::Left }.into(),
            ["drains"] => AgentStopping { agent, epoch }.into(),
            ["returns", what, ..] => {
                let (job, shards) = shards(what);
                let byte = command.number("byte", 1) as u8;
                let ms = command.options.get("took").map(|time| milliseconds(time) as u32);
                let bytes = match () {
                    () if command.has("bad") => fake::bad(),
                    () if command.number("tasks", 1) > 1 => {
                        fake::batch_result(command.number("tasks", 1) as u8, ms.unwrap_or(1000))
                    }
                    () if command.has("failed") => fake::task_result(TaskVerdict::Failed, ms.unwrap_or(1000)),
                    () if command.has("preempted") => fake::task_result(TaskVerdict::Preempted, ms.unwrap_or(1000)),
                    () if command.has("oom") => fake::task_result(TaskVerdict::OutOfMemory, ms.unwrap_or(1000)),
                    () => ms.map_or(fake::good(byte), |ms| fake::task_result(TaskVerdict::Succeeded, ms)),
                };
                let mut fact = self.hub.received(agent, self.jobs[job], attempt, shards, bytes);
                if let Event::ResultReceived(e) = &mut fact.event {
                    e.epoch = epoch;
                    e.position += command.number("position", 0);
                }
                fact
            }
            ["is", phase, what] => {
                let phase = Phase::ALL.into_iter().find(|known| known.name() == phase).unwrap();
                let ran = DurationMs(command.options.get("ran").map_or(0, |time| milliseconds(time)));
                let attempts = self
                    .leases(what, attempt)
                    .into_iter()
                    .map(|lease| AttemptStatus { lease, phase, ran, batch_size: None, transferred_bytes: 0 })
                    .collect();
                AttemptsObserved { agent, epoch, attempts }.into()
            }
            ["has", "link"] => {
                let latency_us = command.number("ms", 0) as u32 * 1000;
                let download_bytes_per_s = command.number("mbits", 0) as u32 * 125_000;
                let link = AgentLink { latency_us, download_bytes_per_s, ..AgentLink::default() };
                AgentsObserved { node: NodeId(1), agents: vec![Observation { agent, link, load_permille: 0 }] }.into()
            }
            ["renews"] => {
                let grants =
                    self.hub.leader.world.scheduler.leases().of(agent).iter().map(|grant| grant.assigned).collect();
                LeasesRenewed { agent, epoch, grants }.into()
            }
            ["signs"] => {
                let last = self.hub.leader.position(agent);
                self.hub.signed(agent, command.number("upto", last))
            }
            ["fails", what] => {
                let (job, shards) = shards(what);
                let code = failure_code(command.text("code"));
                let never_started = command.number("unstarted", 0) == 1;
                ShardReportedFailed { job: self.jobs[job], agent, epoch, attempt, shards, code, never_started }.into()
            }
            _ => panic!("unknown agent command: {}", command.words.join(" ")),
        }
    }

    fn joined(&self, agent: AgentId, command: &Command<'_>) -> Fact {
        let default = Hub::capabilities();
        let id_or_name = |name: String| self.projects.get(&name).map_or(name, ToString::to_string);
        let started_with = command.text("started_with").map(|name| CommandConsent::key_entry(self.keys[&name]));
        let projects = command.list("commands").into_iter().map(id_or_name);
        let owner = if command.has("owned") { Some(CommandConsent::owner_entry(ADMIN)) } else { None };
        let capabilities = Capabilities {
            host: command.text("host").unwrap_or_default(),
            cpu_class: command.text("cpu").unwrap_or(default.cpu_class),
            gpu: command.text("gpu"),
            memory_bytes: command.number("memory_gib", default.memory_bytes >> 30) << 30,
            region: command.text("region").unwrap_or(default.region),
            software: command.list("software"),
            kinds: command.list("kinds"),
            time_left: command.options.get("stays").map(|time| DurationMs(milliseconds(time))),
            is_ephemeral: command.has("ephemeral"),
            features: if command.has("preempts") {
                Some(["fake/1", "fake/5", "preempt", "verify"].into_iter().collect())
            } else if command.has("uses_gpu") {
                Some(["fake/1", "fake/5", "gpu.used"].into_iter().collect())
            } else {
                None
            },
            commands: CommandConsent {
                projects: started_with.into_iter().chain(projects).chain(owner).collect(),
                network: command.has("network"),
                unconfined: false,
                volumes: command
                    .list("shares_with")
                    .into_iter()
                    .map(|project| (id_or_name(project), "/users".into()))
                    .chain(command.list("volume_for").into_iter().map(|project| (id_or_name(project), "data".into())))
                    .collect(),
                secrets: command
                    .list("secret_for")
                    .into_iter()
                    .map(|project| (id_or_name(project), "TOKEN".into()))
                    .collect(),
            },
            ..default
        };
        let node = command.options.get("node").map_or(NodeId(1), |n| n.parse().unwrap());
        let mut fact = self.hub.joined(agent, node, command.number("cpus", 1) as u32, capabilities);
        if let Event::AgentJoined(e) = &mut fact.event {
            let leases =
                |name| command.options.get(name).map(|text| self.leases(text, command.number("attempt", 1) as u16));
            e.crashed = leases("crashed").unwrap_or_default();
            e.held = leases("held").unwrap_or_default();
            e.process = command.options.get("process").map(|number| ProcessId(number.parse().unwrap()));
        }
        fact
    }

    fn leases(&self, text: &str, attempt: AttemptNumber) -> Vec<LeaseId> {
        let (job, shards) = shards(text);
        shards.iter().map(|shard| LeaseId { job: self.jobs[job], shard, attempt }).collect()
    }

    fn submission(&self, command: &Command<'_>) -> Fact {
        let project = command.options.get("project").map_or(ProjectId(4), |name| self.projects[*name]);
        let shards = command.number("shards", 1);
        let mut job = Hub::submission(project, shards);
        for option in ["stages", "accumulator_mib", "seconds"] {
            if let Some(value) = command.options.get(option) {
                job.spec = format!("{{\"shards\":{shards},\"{option}\":{value}}}").into_bytes();
            }
        }
        if let Some(input) = command.text("input").or(command.text("manifest")).map(|name| Digest::of(name.as_bytes()))
        {
            job.spec = format!("{{\"shards\":{shards},\"input\":\"{input}\"}}").into_bytes();
            job.inputs = vec![input];
        }
        if command.text("manifest").is_some() {
            job.adapter_version = fake::LISTING.version;
        }
        job.priority = command.number("priority", 5) as u8;
        job.allow_wait = command.has("wait");
        job.is_open = command.has("open");
        if command.has("critical") {
            job.verify = Some(Verify::Critical);
        }
        if command.has("standard") {
            job.verify = Some(Verify::Standard);
        }
        let folder = command.text("folder");
        let accepts_failure = command.has("any");
        let is_met = command.has("succeeded");
        let dependency = |name: &String| Dependency {
            job: self.jobs[name],
            folder: folder.clone(),
            accepts_failure,
            is_met,
            resumes: false,
            reuse: if command.has("retry") { Some(Reuse::Succeeded) } else { None },
        };
        job.after = command.list("after").iter().map(dependency).collect();
        if command.has("video") {
            job.adapter_version = fake::VIDEOS.version;
        }
        if command.has("on_volume") {
            job.adapter_version = fake::ON_VOLUME.version;
        }
        if command.has("serial") {
            job.adapter_version = fake::SERIAL.version;
        }
        if command.has("tasks") {
            let option =
                |name: &str| if command.options.contains_key(name) { Some(command.number(name, 0)) } else { None };
            job.adapter_version = fake::TASKS.version;
            job.spec = fake::task_spec(shards, option);
        }
        job.limits = limits(command);
        job.requirements = Requirements {
            cpu_class: command.text("cpu"),
            gpu: command.text("gpu"),
            cpus: command.number("cpus", 0) as u32,
            disk_bytes: command.number("disk_gib", 0) << 30,
            memory_bytes: command.number("memory_gib", 0) << 30,
            regions: command.list("regions"),
            software: command.list("software"),
        };
        let digest = |name: &str| command.options.get(name).map(|text| Digest::of(text.as_bytes()));
        let by = RequestOrigin { key: Some(self.hub.key), idempotency: digest("key"), request: digest("request") };
        Fact { origin: Some(by), event: job.into() }
    }

    fn added_node(&mut self, node: NodeId) -> Fact {
        let public_key = [node.0 as u8; 32];
        let expires_at = self.hub.now.after(DurationMs(1000));
        let invited = self.hub.api_fact(NodeInvited { token_digest: Digest(public_key), expires_at });
        let invite = self.hub.batch(vec![invited]).expect("the token should be unused");
        let addresses = Addresses::default();
        NodeAdmitted { node, invite: Some(invite), addresses, public_key }.into()
    }
}

fn limits(command: &Command<'_>) -> Limits {
    let mut limits = Limits::default();
    limits.set(JobLimit::MaxCredits, command.options.get("max").map(|max| credits(max).0));
    limits.set(JobLimit::Deadline, command.options.get("deadline").map(|time| milliseconds(time).into()));
    limits.set(JobLimit::AgentRetries, command.options.get("agent_retries").map(|count| count.parse().unwrap()));
    limits.set(JobLimit::MaxConcurrency, command.options.get("concurrency").map(|count| count.parse().unwrap()));
    limits
}

/// Returns the failure code that a script names, which is `crashed` by default.
fn failure_code(name: Option<String>) -> FailureCode {
    name.map_or(FailureCode::Crashed, |name| FailureCode::from_name(&name).expect("the failure code should exist"))
}
