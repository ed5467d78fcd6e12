//! Plays the sentences of a script on a hub without a network.

mod sentences;
mod transcript;

use crate::rig::Hub;
use crate::rig::fake::ADAPTERS;
use forge_event::*;
use forge_projections::Rejection;
use forge_projections::replay::{Options, verify};
use std::collections::BTreeMap;

/// The hub of one script, and the names that the script gave.
pub struct Player {
    hub: Hub,
    jobs: BTreeMap<String, JobId>,
    agents: BTreeMap<String, AgentId>,
    projects: BTreeMap<String, ProjectId>,
    providers: BTreeMap<String, ProviderId>,
    transcript: Vec<String>,
}

/// The words of a sentence, and its `name=value` options.
struct Sentence<'a> {
    words: Vec<&'a str>,
    options: BTreeMap<&'a str, &'a str>,
}

impl<'a> Sentence<'a> {
    fn read(text: &'a str) -> Sentence<'a> {
        let (mut words, mut options) = (Vec::new(), BTreeMap::new());
        for word in text.split_whitespace() {
            match word.split_once('=') {
                Some((name, value)) => drop(options.insert(name, value)),
                None => words.push(word),
            }
        }
        Sentence { words, options }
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

/// `90s`, `250ms`.
fn milliseconds(text: &str) -> u64 {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let number: u64 = number.parse().unwrap_or_else(|_| panic!("{text} is no duration"));
    match unit {
        "ms" => number,
        "s" => number * 1000,
        _ => panic!("{text} is no duration"),
    }
}

fn credits(text: &str) -> Credits {
    text.parse().unwrap_or_else(|_| panic!("{text} is no amount"))
}

impl Player {
    pub fn new() -> Player {
        Player {
            hub: Hub::new(),
            jobs: BTreeMap::new(),
            agents: BTreeMap::new(),
            projects: BTreeMap::new(),
            providers: BTreeMap::new(),
            transcript: Vec::new(),
        }
    }

    /// Plays one line. Sentences with `;` between them share a turn.
    pub fn play(&mut self, line: &str) {
        if self.play_several_batches(&Sentence::read(line)) {
            return;
        }
        let mut facts = Vec::new();
        for sentence in line.split(';') {
            let index = EventIndex(self.hub.leader.head.events + facts.len() as u64 + 1);
            facts.extend(self.facts(&Sentence::read(sentence), index));
        }
        self.take_batch(facts);
    }

    fn take_batch(&mut self, facts: Vec<Fact>) {
        let taken = self.hub.batch(facts);
        self.note(taken);
    }

    /// Adds the decisions of the last turn to the transcript, or why there was none.
    fn note(&mut self, taken: Result<EventIndex, Rejection>) {
        match taken {
            Ok(_) => self.note_decisions(),
            Err(rejection) => self.transcript.push(format!("rejected: {rejection}")),
        }
    }

    /// The transcript since the last call.
    pub fn take_transcript(&mut self) -> Vec<String> {
        std::mem::take(&mut self.transcript)
    }

    /// Replays the whole log of the script.
    pub fn verify_log(&mut self) {
        let archive = self.hub.archive();
        let options = Options { recheck: true, ..Options::default() };
        let report = verify(&archive, &ADAPTERS, options);
        assert_eq!(report.fault, None, "the log of the script verifies");
        assert_eq!(report.world.state_digest(), self.hub.follower.state_digest(), "the replay ends in the same state");
    }
}
