//! Chooses the effects to start: those that the state wants and that are not running. Pure.

use forge_event::{EffectId, JobId, ProjectId, Term};
use forge_projections::World;
use std::collections::BTreeMap;

/// Effects that run at once.
const RUNNING_MAX: usize = 8;
/// Effects of one project that run at once, so that long ones do not block other projects.
const RUNNING_OF_PROJECT_MAX: usize = 6;
/// Jobs of a project that are considered at once.
const LOOKED_AT_MAX: usize = 64;

/// An effect to start, and its attempt number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Start {
    pub effect: EffectId,
    pub try_number: u8,
}

/// Running effects of the current term.
#[derive(Debug, Default)]
pub struct Machine {
    term: Term,
    running: BTreeMap<EffectId, ProjectId>,
    /// The project that was served last.
    last: ProjectId,
}

impl Machine {
    /// The effects to start in the state `world`.
    pub fn poll(&mut self, world: &World, term: Term) -> Vec<Start> {
        if term != self.term {
            // Effects of older terms count as failed, here and in the log.
            *self = Machine { term, ..Machine::default() };
        }
        // Wait for the term's first event, which cancels the effects of the leader before.
        if world.cluster.leader.is_none_or(|(_, started, _)| started != term) {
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

    /// The next effect to start. Projects take turns, however many jobs each of them has.
    fn next(&self, world: &World) -> Option<(ProjectId, Start)> {
        let project_from = |from: ProjectId| {
            let mut due = world.jobs.effects_due.range_from(&(from, JobId(0)));
            due.next().map(|((project, _), ())| *project)
        };
        let behind = |project: &ProjectId| project_from(ProjectId(project.0 + 1));
        let rest = std::iter::successors(behind(&self.last), behind);
        let again = std::iter::successors(project_from(ProjectId(0)), behind).take_while(|p| *p <= self.last);
        rest.chain(again).find_map(|project| Some((project, self.first_of(world, project)?)))
    }

    fn first_of(&self, world: &World, project: ProjectId) -> Option<Start> {
        if self.running.values().filter(|p| **p == project).count() >= RUNNING_OF_PROJECT_MAX {
            return None;
        }
        let due = world.jobs.effects_due.range_from(&(project, JobId(0))).map(|(key, ())| *key);
        let due = due.take_while(|(p, _)| *p == project).take(LOOKED_AT_MAX);
        let mut due = due.filter_map(|(_, job)| world.effect_due(job));
        let (effect, try_number) = due.find(|(effect, _)| !self.running.contains_key(effect))?;
        Some(Start { effect, try_number })
    }

    /// The effect finished, or could not be started.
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
            name: None,
            labels: Vec::new(),
            spec: br#"{"shards":1,"sleep_us":0,"payload_bytes":0}"#.to_vec(),
            shard_cells: None,
            requirements: Requirements::default(),
            limits: Limits::default(),
            priority: 5,
            allow_wait: false,
            verify: None,
            inputs: Vec::new(),
        }
        .into()
    }

    #[test]
    fn projects_take_batches_however_many_jobs_each_submits() {
        let mut world = World::default();
        world.begin_batch(Timestamp(0), [0; 32], forge_projections::decide::RULES_VERSION);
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
            let job = |start: Start| world.jobs.jobs.get(&start.effect.job()).expect("it is there").project().0;
            starts.into_iter().map(job).collect()
        };
        let starts = machine.poll(&world, 1);
        let (of_first, last) = (starts[0].effect, starts[7].effect);
        assert_eq!(projects(starts), [1, 2, 3, 1, 3, 1, 1, 1]);
        assert!(machine.poll(&world, 1).is_empty(), "as many run as may");
        machine.ended(of_first);
        machine.ended(last);
        assert_eq!(projects(machine.poll(&world, 1)), [1, 1]);
    }
}
