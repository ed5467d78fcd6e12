//! Runs script commands against an in-memory hub.

mod commands;
mod deletion;
mod pools;
mod transcript;

use crate::harness::Hub;
use crate::harness::fake::ADAPTERS;
use forge_event::{AgentId, Credits, EventIndex, Fact, JobId, KeyId, PoolPolled, ProjectId, ProviderId};
use forge_projections::Rejection;
use forge_projections::genesis::ADMIN_KEY;
use forge_projections::replay::{Options, verify};
use std::collections::BTreeMap;

/// The state of a running script: its hub, the names it has defined and its transcript.
pub struct Runner {
    hub: Hub,
    jobs: BTreeMap<String, JobId>,
    agents: BTreeMap<String, AgentId>,
    projects: BTreeMap<String, ProjectId>,
    providers: BTreeMap<String, ProviderId>,
    tokens: BTreeMap<String, EventIndex>,
    /// The administrator's API keys.
    keys: BTreeMap<String, KeyId>,
    /// The settings of each pool, and the machines that its engine lists.
    pools: BTreeMap<String, PoolPolled>,
    transcript: Vec<String>,
}

/// A parsed command: its words and its `name=value` options.
struct Command<'a> {
    words: Vec<&'a str>,
    options: BTreeMap<&'a str, &'a str>,
}

impl<'a> Command<'a> {
    fn parse(text: &'a str) -> Command<'a> {
        let mut words = Vec::new();
        let mut options = BTreeMap::new();
        for word in text.split_whitespace() {
            match word.split_once('=') {
                Some((name, value)) => drop(options.insert(name, value)),
                None => words.push(word),
            }
        }
        Command { words, options }
    }

    fn has(&self, word: &str) -> bool {
        self.words.contains(&word)
    }

    fn text(&self, name: &str) -> Option<String> {
        self.options.get(name).map(|text| text.to_string())
    }

    fn number(&self, name: &str, default: u64) -> u64 {
        self.options.get(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name}={text}")))
    }

    fn list(&self, name: &str) -> Vec<String> {
        self.options.get(name).map_or(Vec::new(), |text| text.split(',').map(String::from).collect())
    }
}

/// Parses a duration such as `90s` or `250ms`.
fn milliseconds(text: &str) -> u64 {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let number: u64 = number.parse().unwrap_or_else(|_| panic!("invalid duration `{text}`"));
    match unit {
        "ms" => number,
        "s" => number * 1000,
        "h" => number * 3_600_000,
        "d" => number * 86_400_000,
        _ => panic!("invalid duration `{text}`"),
    }
}

fn credits(text: &str) -> Credits {
    text.parse().unwrap_or_else(|_| panic!("invalid credit amount `{text}`"))
}

impl Runner {
    pub fn new() -> Runner {
        Runner {
            hub: Hub::new(),
            jobs: BTreeMap::new(),
            agents: BTreeMap::new(),
            projects: BTreeMap::new(),
            providers: BTreeMap::new(),
            tokens: BTreeMap::new(),
            keys: BTreeMap::from([("first".into(), ADMIN_KEY)]),
            pools: BTreeMap::new(),
            transcript: Vec::new(),
        }
    }

    /// Runs one line. Commands separated by `;` share a batch.
    pub fn run(&mut self, line: &str) {
        if self.run_standalone(&Command::parse(line)) {
            return;
        }
        let mut facts = Vec::new();
        for command in line.split(';') {
            let index = EventIndex(self.hub.leader.world.head.events + facts.len() as u64 + 1);
            facts.extend(self.facts(&Command::parse(command), index));
        }
        self.commit(facts);
    }

    fn commit(&mut self, facts: Vec<Fact>) {
        let outcome = self.hub.batch(facts);
        self.record(outcome);
    }

    /// Appends the last batch's decisions, or its rejection, to the transcript.
    fn record(&mut self, outcome: Result<EventIndex, Rejection>) {
        match outcome {
            Ok(_) => self.record_decisions(),
            Err(Rejection::Unschedulable { detail, remedies }) => {
                self.transcript.push(format!("rejected: {detail}"));
                self.transcript.extend(remedies.into_iter().map(transcript::suggestion));
            }
            Err(rejection) => self.transcript.push(format!("rejected: {rejection}")),
        }
    }

    /// Returns the transcript lines recorded since the last call.
    pub fn take_transcript(&mut self) -> Vec<String> {
        std::mem::take(&mut self.transcript)
    }

    /// Replays the script's log and checks that it reproduces the same state.
    pub fn verify_log(&mut self) {
        let archive = self.hub.leader.archive();
        let options = Options { recheck: true, ..Options::default() };
        let report = verify(&archive, &ADAPTERS, options);
        assert_eq!(report.fault, None, "the script's log should verify");
        assert_eq!(report.world.state_digest(), self.hub.follower.state_digest(), "replay should reproduce the state");
    }
}
