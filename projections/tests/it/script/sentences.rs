//! What each sentence means.

use super::{Player, Sentence, credits, milliseconds};
use crate::rig::{Hub, fake};
use forge_event::*;

/// `j/0-3,7`: a job's name and some of its shards.
fn shards(text: &str) -> (&str, Runs) {
    let (job, shards) = text.split_once('/').unwrap_or_else(|| panic!("{text} names no shards, as in j/0-3"));
    let runs = shards.split(',').map(|run| {
        let (first, last) = run.split_once('-').unwrap_or((run, run));
        Run { first: first.parse().unwrap(), last: last.parse().unwrap() }
    });
    (job, Runs(runs.collect()))
}

impl Player {
    /// Plays a sentence that is not exactly one turn; false if it is one.
    pub(super) fn play_several_batches(&mut self, sentence: &Sentence<'_>) -> bool {
        match sentence.words[..] {
            ["wait", time] => {
                let mut exported = Vec::new();
                self.hub.pass(milliseconds(time), |hub| exported.append(&mut hub.exported));
                self.hub.exported = exported;
                self.note_decisions();
            }
            ["create", "project", name] => {
                let quota = sentence.options.get("quota").map(|q| credits(q));
                let id = self.hub.project(sentence.number("weight", 1) as u16, quota);
                self.projects.insert(name.into(), id);
                if let Some(amount) = sentence.options.get("credits") {
                    self.hub.issue(id, credits(amount).0);
                }
            }
            ["issue", amount, "credits", "to", project] => {
                self.hub.issue(self.projects[project], credits(amount).0);
                self.note_decisions();
            }
            ["enrol", kind @ ("agent" | "stranger"), name] => {
                let provider = sentence.options.get("provider").copied().unwrap_or("v");
                if !self.providers.contains_key(provider) {
                    let id = self.hub.provider();
                    self.providers.insert(provider.into(), id);
                }
                let provider = self.providers[provider];
                let id = if kind == "agent" { self.hub.agent(provider) } else { self.hub.stranger(provider) };
                self.agents.insert(name.into(), id);
            }
            ["plan" | "reduce", job] => {
                let effect = self.hub.effect(self.jobs[job]);
                let (started, outcome) = effect.unwrap_or_else(|| panic!("{job} needs no effect now"));
                self.take_batch(vec![started.into()]);
                self.take_batch(vec![outcome.into()]);
            }
            ["show", ..] => self.show(&sentence.words[1..]),
            _ => return false,
        }
        true
    }

    /// The facts of a sentence. `index`: the position that the first one will have.
    pub(super) fn facts(&mut self, sentence: &Sentence<'_>, index: EventIndex) -> Vec<Fact> {
        let fact = match sentence.words[..] {
            ["submit", job, ..] => {
                self.jobs.insert(job.into(), JobId::from_event(index));
                self.submission(sentence)
            }
            ["cancel", job] => {
                self.hub.asked(JobCancelRequested { job: self.jobs[job], reason: sentence.text("reason") })
            }
            [verb @ ("pause" | "resume" | "set"), job] => {
                let numbered = |name, change: fn(u64) -> JobChange| {
                    sentence.options.get(name).map(|number| change(number.parse().unwrap()))
                };
                let deadline =
                    sentence.options.get("deadline").map(|time| JobChange::Deadline(Some(milliseconds(time))));
                let max = sentence.options.get("max").map(|max| JobChange::MaxCredits(Some(credits(max))));
                let paused = (verb != "set").then_some(JobChange::Paused(verb == "pause"));
                let priority = numbered("priority", |n| JobChange::Priority(n as u8));
                let attempts = numbered("attempts", |n| JobChange::MaxAttempts(Some(n as u16)));
                let changes = [priority, max, deadline, attempts, paused].into_iter().flatten().collect();
                self.hub.asked(JobChanged { job: self.jobs[job], changes, reason: sentence.text("reason") })
            }
            [verb @ ("quarantine" | "release" | "remove"), agent] => {
                let to = match verb {
                    "quarantine" => TrustLevel::Quarantined,
                    "release" => TrustLevel::Probation,
                    _ => TrustLevel::Removed,
                };
                self.hub.asked(TrustLevelRequested { agent: self.agents[agent], to, reason: "as scripted".into() })
            }
            ["charge", amount, "credits"] => {
                let old = self.hub.leader.ledger.prices().expect("the first turn sets prices").clone();
                let prices = vec![("fake".into(), Rate { num: credits(amount).0 as u64, den: 1 })];
                self.hub.asked(PricesChanged { version: old.version + 1, prices, ..old })
            }
            ["checks"] => {
                let named =
                    VerificationSetting::ALL.into_iter().filter(|setting| sentence.text(setting.name()).is_some());
                let settings = named.map(|setting| (setting, sentence.number(setting.name(), 0) as u32)).collect();
                self.hub.asked(VerificationChanged { settings })
            }
            [provider, "asks", "for", amount, "credits"] => {
                self.hub.asked(PayoutRequested { provider: self.providers[provider], amount: credits(amount) })
            }
            [verb @ ("pay" | "refuse"), provider] => {
                let (open, provider) = (&self.hub.leader.ledger, self.providers[provider]);
                let payout = open.payouts().find(|(_, payout)| payout.provider == provider);
                let (payout, amount) = payout.map(|(id, p)| (id, p.amount)).expect("the provider asked for credits");
                match verb {
                    "pay" => self.hub.asked(PayoutConfirmed { payout, provider, amount, reference: "bank 1".into() }),
                    _ => self.hub.asked(PayoutReturned { payout, provider, reason: "as scripted".into() }),
                }
            }
            ["start", "effect", "of", job] => {
                let effect = self.hub.effect(self.jobs[job]);
                effect.unwrap_or_else(|| panic!("{job} needs no effect now")).0.into()
            }
            [outcome @ ("finish" | "fail"), "effect", "of", job] => {
                let job = self.hub.leader.jobs.get(self.jobs[job]).expect("the job was submitted");
                let running = job.running.expect("an effect runs");
                let try_number = sentence.number("try", u64::from(running.try_number)) as u8;
                if outcome == "finish" {
                    self.hub.outcome(running.effect, try_number).into()
                } else {
                    let code = sentence.text("code").unwrap_or("broken".into());
                    EffectFailed { effect: running.effect, try_number, code, detail: "as scripted".into() }.into()
                }
            }
            ["add", "node", node] => self.added_node(node.parse().unwrap()),
            [node, "is", "lost"] => NodeLost { node: node.parse().unwrap(), term: 1 }.into(),
            [node, "leads"] => {
                let term = self.hub.leader.cluster.leader().map_or(0, |leader| leader.term) + 1;
                let extend_ms = sentence.options.get("extend").map_or(0, |t| milliseconds(t));
                LeaderStarted { node: node.parse().unwrap(), term, wall: self.hub.now, extend_ms }.into()
            }
            [agent, ..] if self.agents.contains_key(agent) => self.fact_of_agent(self.agents[agent], sentence),
            _ => panic!("no such sentence, or an unknown name: {}", sentence.words.join(" ")),
        };
        vec![fact]
    }

    fn fact_of_agent(&self, agent: AgentId, sentence: &Sentence<'_>) -> Fact {
        let epoch = sentence.number("epoch", self.hub.epoch(agent));
        let attempt = sentence.number("attempt", 1) as u16;
        match sentence.words[1..] {
            ["joins"] => self.joined(agent, sentence),
            ["disconnects"] => AgentLost { agent, epoch, reason: LostReason::Disconnected }.into(),
            ["leaves"] => AgentLost { agent, epoch, reason: LostReason::Left }.into(),
            ["drains"] => AgentDraining { agent, epoch }.into(),
            ["returns", what, ..] => {
                let (job, shards) = shards(what);
                let byte = sentence.number("byte", 1) as u8;
                let bytes = if sentence.has("bad") { fake::bad() } else { fake::good(byte) };
                let mut fact = self.hub.received(agent, self.jobs[job], attempt, shards, bytes);
                if let Event::ResultReceived(e) = &mut fact.event {
                    e.epoch = epoch;
                    e.position += sentence.number("position", 0);
                }
                fact
            }
            ["signs"] => {
                let last = self.hub.position(agent);
                self.hub.sealed(agent, sentence.number("upto", last))
            }
            ["fails", what] => {
                let (job, shards) = shards(what);
                let code = sentence.text("code").unwrap_or("crashed".into());
                ShardReportedFailed { job: self.jobs[job], agent, epoch, attempt, shards, code }.into()
            }
            _ => panic!("agents do not do this: {}", sentence.words.join(" ")),
        }
    }

    fn joined(&self, agent: AgentId, sentence: &Sentence<'_>) -> Fact {
        let default = Hub::capabilities();
        let capabilities = Capabilities {
            cpu_class: sentence.text("cpu").unwrap_or(default.cpu_class),
            gpu: sentence.text("gpu"),
            mem_bytes: sentence.number("mem_gib", default.mem_bytes >> 30) << 30,
            region: sentence.text("region").unwrap_or(default.region),
            software: sentence.list("software"),
        };
        let node = sentence.options.get("node").map_or(NodeId(1), |n| n.parse().unwrap());
        self.hub.joined(agent, node, sentence.number("slots", 1) as u32, capabilities)
    }

    fn submission(&self, sentence: &Sentence<'_>) -> Fact {
        let project = sentence.options.get("project").map_or(ProjectId(4), |name| self.projects[*name]);
        let shards = sentence.number("shards", 1);
        let mut job = Hub::submission(project, shards);
        for option in ["stages", "accumulator_mib"] {
            if let Some(value) = sentence.options.get(option) {
                job.spec = format!("{{\"shards\":{shards},\"{option}\":{value}}}").into_bytes();
            }
        }
        job.priority = sentence.number("priority", 5) as u8;
        job.allow_wait = sentence.has("wait");
        if sentence.has("video") {
            job.adapter_version = fake::VIDEOS.version;
        }
        job.limits.max_credits = sentence.options.get("max").map(|m| credits(m));
        job.limits.deadline_ms = sentence.options.get("deadline").map(|d| milliseconds(d));
        job.limits.max_attempts = sentence.options.get("attempts").map(|n| n.parse().unwrap());
        job.requirements = Requirements {
            cpu_class: sentence.text("cpu"),
            gpu: sentence.text("gpu"),
            mem_bytes_min: sentence.number("mem_gib", 0) << 30,
            regions: sentence.list("regions"),
            software: sentence.list("software"),
        };
        let digest = |name: &str| sentence.options.get(name).map(|text| Digest::of(text.as_bytes()));
        let by = RequestOrigin { key: Some(self.hub.key), idempotency: digest("key"), request: digest("request") };
        Fact { origin: Some(by), event: job.into() }
    }

    fn added_node(&mut self, node: NodeId) -> Fact {
        let public_key = [node.0 as u8; 32];
        let expires_at = self.hub.now.after(DurationMs(1000));
        let invited = self.hub.asked(NodeInvited { token_digest: Digest(public_key), expires_at });
        let invite = self.hub.batch(vec![invited]).expect("the token is new");
        let addresses = Addresses::default();
        NodeAdmitted { node, invite: Some(invite), addresses, public_key }.into()
    }
}
