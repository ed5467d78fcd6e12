//! The baseline: a fixed fraction of results is computed twice, and any agent that is outvoted is removed.

use super::behaviour::{Adversary, Assignment, Kind, Response, SMALL_JOB};
use super::{Outcome, Scenario};
use crate::rng::SimRng;
use forge_event::JobId;

/// Fraction of results that are computed twice.
const PERMILLE: u32 = 100;

#[derive(Debug)]
struct SimulatedAgent {
    kind: Kind,
    provider: usize,
    results: u64,
}

struct Duplication {
    workers: Vec<SimulatedAgent>,
    providers: usize,
    adversary: Adversary,
    rng: SimRng,
    outcome: Outcome,
}

/// Runs a scenario with 10% duplication and no trust levels, anchors or recalls.
pub fn run_with_duplication(scenario: Scenario) -> Outcome {
    let bad_count = scenario.agents * scenario.bad_percent / 100;
    let kind = |number| if number < bad_count { scenario.bad } else { Kind::Honest };
    // A provider is identified by the index of its first agent.
    let provider = |number: usize| number - number % scenario.agents_per_provider(kind(number));
    let worker = |number| SimulatedAgent { kind: kind(number), provider: provider(number), results: 0 };
    let mut simulation = Duplication {
        workers: (0..scenario.agents).map(worker).collect(),
        providers: scenario.agents,
        adversary: Adversary::new(&scenario),
        rng: SimRng::of(scenario.seed, "duplication"),
        outcome: Outcome::default(),
    };
    let all = scenario.agents as u64 * scenario.shards_per_agent;
    for job in 1.. {
        let left = all - simulation.outcome.shards;
        if left == 0 {
            break;
        }
        let is_small = simulation.rng.chance(500);
        let size = if is_small { (SMALL_JOB / 2, SMALL_JOB) } else { (1_000, 5_000) };
        let shard_count = simulation.rng.between(size.0, size.1).min(left);
        for shard in 0..shard_count as u32 {
            simulation.shard(Assignment { job: JobId(job), attempt: 1, shard, shard_count, is_check: false });
        }
    }
    simulation.outcome.honest = simulation.workers.iter().filter(|worker| worker.kind.is_honest()).count() as u64;
    simulation.outcome
}

impl Duplication {
    /// Returns a result from a random agent that shares no provider with the agents in `without`.
    fn compute(&mut self, assignment: &Assignment, without: &[(usize, u64)]) -> (usize, u64) {
        loop {
            let number = self.rng.below(self.workers.len() as u64) as usize;
            if without.iter().any(|(other, _)| self.workers[*other].provider == self.workers[number].provider) {
                continue;
            }
            let worker = &mut self.workers[number];
            let response = self.adversary.respond(worker.kind, assignment, worker.results);
            worker.results += 1;
            self.outcome.computed += 1;
            match response {
                Response::Correct => return (number, 0),
                Response::Wrong(mark) => return (number, mark),
                Response::Failed | Response::Nothing | Response::Leaves => {}
            }
        }
    }

    fn shard(&mut self, assignment: Assignment) {
        let mut results = vec![self.compute(&assignment, &[])];
        let mut accepted = results[0].1;
        if self.rng.chance(PERMILLE) {
            let check = Assignment { is_check: true, attempt: 2, ..assignment };
            accepted = loop {
                results.push(self.compute(&check, &results));
                let last = results[results.len() - 1].1;
                if results.iter().filter(|(_, mark)| *mark == last).count() == 2 {
                    break last;
                }
            };
            let outvoted: Vec<usize> = results.iter().filter(|(_, mark)| *mark != accepted).map(|(n, _)| *n).collect();
            outvoted.into_iter().for_each(|number| self.remove(number));
        }
        self.outcome.shards += 1;
        self.outcome.wrong += u64::from(accepted != 0);
    }

    /// Replaces an agent with a new, honest one.
    fn remove(&mut self, number: usize) {
        self.providers += 1;
        let newcomer = SimulatedAgent { kind: Kind::Honest, provider: self.providers, results: 0 };
        let removed = std::mem::replace(&mut self.workers[number], newcomer);
        self.outcome.honest_removed += u64::from(removed.kind.is_honest());
        self.outcome.bad_removed += u64::from(!removed.kind.is_honest());
    }
}
