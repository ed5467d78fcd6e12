//! Chooses which effects to start: those that are due and not already running. Pure.

use forge_event::{EffectId, JobId, ProjectId, Term};
use forge_projections::World;
use std::collections::BTreeMap;

/// Maximum number of concurrent effects.
const RUNNING_MAX: usize = 8;
/// Maximum number of concurrent effects per project, so that slow ones cannot starve other projects.
const RUNNING_PER_PROJECT_MAX: usize = 6;
/// Maximum number of jobs examined per project in one poll.
const SCAN_MAX: usize = 64;

/// An effect to start, with its attempt number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Start {
    pub effect: EffectId,
    pub try_number: u8,
}

/// Tracks the effects running in the current term.
#[derive(Debug, Default)]
pub struct Machine {
    term: Term,
    running: BTreeMap<EffectId, ProjectId>,
    /// The project served most recently.
    last: ProjectId,
}

impl Machine {
    /// Returns the effects to start.
    pub fn poll(&mut self, world: &World, term: Term) -> Vec<Start> {
        if term != self.term {
            // Effects from earlier terms count as failed, both here and in the log.
            *self = Machine { term, ..Machine::default() };
        }
        // Wait for the term's first event, which cancels the previous leader's effects.
        if world.cluster.leader().is_none_or(|leader| leader.term != term) {
            return Vec::new();
        }
        let mut starts = Vec::new();
        while self.running.len() < RUNNING_MAX
            && let Some((project, start)) = self.next(world)
        {
            self.running.insert(start.effect, project);
            self.last = project;
            starts.push(start);
        }
        starts
    }

    /// Picks the next effect, round-robin across projects regardless of how many jobs each has.
    fn next(&self, world: &World) -> Option<(ProjectId, Start)> {
        let project_from =
            |from: ProjectId| world.jobs.with_effects_from((from, JobId(0))).next().map(|(project, _)| project);
        let next_after = |project: &ProjectId| project_from(ProjectId(project.0 + 1));
        let rest = std::iter::successors(next_after(&self.last), next_after);
        let again = std::iter::successors(project_from(ProjectId(0)), next_after).take_while(|p| *p <= self.last);
        rest.chain(again).find_map(|project| Some((project, self.first_of(world, project)?)))
    }

    fn first_of(&self, world: &World, project: ProjectId) -> Option<Start> {
        if self.running.values().filter(|p| **p == project).count() >= RUNNING_PER_PROJECT_MAX {
            return None;
        }
        let due = world.jobs.with_effects_from((project, JobId(0)));
        let due = due.take_while(|(p, _)| *p == project).take(SCAN_MAX);
        let mut due = due.filter_map(|(_, job)| world.jobs.effect_due(job, &world.cluster));
        let (effect, try_number) = due.find(|(effect, _)| !self.running.contains_key(effect))?;
        Some(Start { effect, try_number })
    }

    /// Records that an effect has finished or failed to start.
    pub fn ended(&mut self, effect: EffectId) {
        self.running.remove(&effect);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_adapters::Registry;
    use forge_event::*;

    fn submitted(project: ProjectId) -> Event {
        JobSubmitted {
            project,
            kind: "null".into(),
            adapter_version: 1,
            spec: br#"{"shards":1,"sleep_us":0,"payload_bytes":0}"#.to_vec(),
            priority: 5,
            ..JobSubmitted::default()
        }
        .into()
    }

    #[test]
    fn projects_are_served_round_robin() {
        let mut world = World::default();
        world.begin_batch(Timestamp(0), [0; 32]);
        let project = || ProjectCreated { name: "p".into(), quota: None, weight: 1 }.into();
        let (first, second, third) = (ProjectId(1), ProjectId(2), ProjectId(3));
        let leader = LeaderStarted { node: NodeId(1), term: 1, wall: Timestamp(0), extend_ms: 0 };
        let jobs = [vec![first; 100], vec![second], vec![third; 2]].concat();
        let events = [project(), project(), project(), leader.into()];
        for event in events.into_iter().chain(jobs.into_iter().map(submitted)) {
            world.apply(None, &event, &Registry);
        }
        let mut machine = Machine::default();
        let projects = |starts: Vec<Start>| -> Vec<u64> {
            let job = |start: Start| world.jobs.get(start.effect.job()).expect("exists").project().0;
            starts.into_iter().map(job).collect()
        };
        let starts = machine.poll(&world, 1);
        let (of_first, last) = (starts[0].effect, starts[7].effect);
        assert_eq!(projects(starts), [1, 2, 3, 1, 3, 1, 1, 1]);
        assert!(machine.poll(&world, 1).is_empty(), "the concurrency limit has been reached");
        machine.ended(of_first);
        machine.ended(last);
        assert_eq!(projects(machine.poll(&world, 1)), [1, 1]);
    }
}
