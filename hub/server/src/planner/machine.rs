//! Chooses which effects (planning a stage, building a result document) to start: those that are due and not already
//! running. Does no I/O.

use forge_event::{EffectId, JobId, ProjectId, Term, Timestamp};
use forge_projections::World;
use std::collections::BTreeMap;

/// Maximum number of effects (such as planning a job) in progress at once. Most of them may be waiting for the node's
/// memory budget.
const RUNNING_MAX: usize = 256;
/// Maximum number of effects (such as planning a job) in progress at once for one project.
const RUNNING_PER_PROJECT_MAX: usize = 6;
/// Maximum number of jobs per project that are examined in one search for the next effect to start.
const SCAN_MAX: usize = 64;

/// A piece of the planner's work on a job (an effect) that should be started, with the number of this try.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Start {
    pub project: ProjectId,
    pub effect: EffectId,
    pub try_number: u8,
}

/// Tracks which effects, such as planning a job or building its result, this node is running in its current term as
/// leader.
#[derive(Debug, Default)]
pub struct EffectTracker {
    term: Term,
    running: BTreeMap<EffectId, Start>,
    /// The project whose effect was started most recently. The round robin over projects continues after it.
    last: ProjectId,
}

impl EffectTracker {
    /// Returns the effects (planning a stage, building a result document) that are due and not yet running, up to the
    /// limits, and records them as running.
    pub fn poll(&mut self, world: &World, term: Term, now: Timestamp) -> Vec<Start> {
        if term != self.term {
            // Forget the effects of the previous term. The replicated state does the same at the start of a term, so
            // any that are still needed become due again.
            *self = EffectTracker { term, ..EffectTracker::default() };
        }
        // Wait for the term's first event, which cancels the previous leader's effects.
        if world.cluster.leader().is_none_or(|leader| leader.term != term) {
            return Vec::new();
        }
        let mut starts = Vec::new();
        while self.running.len() < RUNNING_MAX
            && let Some(start) = self.next(world, now)
        {
            self.running.insert(start.effect, start);
            self.last = start.project;
            starts.push(start);
        }
        starts
    }

    /// Picks the next effect, round-robin across projects regardless of how many jobs each has.
    fn next(&self, world: &World, now: Timestamp) -> Option<Start> {
        let project_from =
            |from: ProjectId| world.jobs.with_effects_from((from, JobId(0))).next().map(|(project, _)| project);
        let next_after = |project: &ProjectId| project_from(ProjectId(project.0 + 1));
        // Start after the project that was served last, and wrap around to end with it.
        let later = std::iter::successors(next_after(&self.last), next_after);
        let all = std::iter::successors(project_from(ProjectId(0)), next_after);
        let earlier = all.take_while(|project| *project <= self.last);
        later.chain(earlier).find_map(|project| self.first_of(world, project, now))
    }

    /// Returns a project's first effect that is due and not running, or `None` if there is none or the project already
    /// has `RUNNING_PER_PROJECT_MAX` running.
    fn first_of(&self, world: &World, project: ProjectId, now: Timestamp) -> Option<Start> {
        if self.running.values().filter(|start| start.project == project).count() >= RUNNING_PER_PROJECT_MAX {
            return None;
        }
        let jobs_onwards = world.jobs.with_effects_from((project, JobId(0)));
        let project_jobs = jobs_onwards.take_while(|(p, _)| *p == project);
        let ready_jobs = project_jobs.filter(|(_, job)| world.awaited_checkpoints(*job, now).is_none()).take(SCAN_MAX);
        let mut due_effects = ready_jobs.filter_map(|(_, job)| world.jobs.effect_due(job, &world.cluster));
        let (effect, try_number) = due_effects.find(|(effect, _)| !self.running.contains_key(effect))?;
        Some(Start { project, effect, try_number })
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
    use forge_event::{Clocks, EffectStarted, Event, JobSubmitted, NodeId, ProjectCreated};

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

    fn leader(term: Term) -> Event {
        forge_projections::leader_started(NodeId(1), term).into()
    }

    /// Returns a state in term 1 with three projects, and one job for each entry of `jobs`.
    fn world_with(jobs: &[u64]) -> World {
        let mut world = World::default();
        world.begin_batch(Clocks::default(), [0; 32]);
        let project = || ProjectCreated { name: "p".into(), quota: None, weight: 1 }.into();
        let events = [project(), project(), project(), leader(1)];
        for event in events.into_iter().chain(jobs.iter().map(|project| submitted(ProjectId(*project)))) {
            world.apply(None, &event, &Registry);
        }
        world
    }

    fn projects(starts: &[Start]) -> Vec<u64> {
        starts.iter().map(|start| start.project.0).collect()
    }

    #[test]
    fn projects_are_served_round_robin() {
        let world = world_with(&[vec![1; 100], vec![2], vec![3; 2]].concat());
        let mut machine = EffectTracker::default();
        let starts = machine.poll(&world, 1, world.at);
        assert_eq!(projects(&starts), [1, 2, 3, 1, 3, 1, 1, 1, 1]);
        assert!(machine.poll(&world, 1, world.at).is_empty(), "the first project has reached its limit");
        machine.ended(starts[0].effect);
        machine.ended(starts[8].effect);
        assert_eq!(projects(&machine.poll(&world, 1, world.at)), [1, 1]);
    }

    #[test]
    fn effects_start_again_after_any_number_of_elections() {
        let mut world = world_with(&[1, 2]);
        let mut machine = EffectTracker::default();
        for term in 1..300 {
            let starts = machine.poll(&world, term, world.at);
            assert_eq!(projects(&starts), [1, 2]);
            for Start { effect, try_number, .. } in starts {
                world.apply(None, &EffectStarted { effect, try_number, node: NodeId(1) }.into(), &Registry);
            }
            world.apply(None, &leader(term + 1), &Registry);
        }
    }
}
