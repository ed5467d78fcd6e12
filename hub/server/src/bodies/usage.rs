//! A project's usage report: free capacity, each user's share, and waiting jobs.

use forge_api::usage::{AgentUsage, NO_USER, ProjectUsage, UserUsage, WaitingJobs};
use forge_event::{AgentId, JobId, ProjectId, Resources, TrustLevel, UserId};
use forge_projections::World;
use forge_projections::agents::AgentState;
use forge_projections::explain::{Audience, Explainer, Reason, Supplies};
use forge_projections::jobs::Job;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The maximum lengths of the response's lists.
const AGENTS_MAX: usize = 100;
const USERS_MAX: usize = 1000;
const WAITING_MAX: usize = 20;

/// A user, or `None` for the keys that belong to no user.
type Owner = Option<UserId>;

/// Which projects a report covers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Coverage {
    OneProject,
    /// One project by user, and the totals of the others.
    AllProjects,
}

/// Describes a project's usage to the user `caller`. `agents` are the connected agents that this user may see.
pub fn usage(
    world: &World,
    (project, coverage): (ProjectId, Coverage),
    caller: Option<UserId>,
    agents: &[AgentId],
) -> ProjectUsage {
    let mut builder = UsageBuilder::new(world, project, caller);
    let in_use = builder.add_agents(agents);
    let others = world.tenants.projects().filter(|(id, _)| coverage == Coverage::AllProjects && *id != project);
    let other_projects = busiest(others.map(|(id, other)| UserUsage {
        id: Some(id.to_string()),
        name: other.name.clone(),
        in_use: in_use.get(&id).copied().unwrap_or_default().into(),
        ..UsageBuilder::new(world, id, None).sum()
    }));
    ProjectUsage { users: busiest(builder.users.into_values()), other_projects, ..builder.body }
}

/// Orders rows by the CPUs that they are using and then by their recent CPU time, and keeps the first ones.
fn busiest(rows: impl Iterator<Item = UserUsage>) -> Vec<UserUsage> {
    let mut rows = Vec::from_iter(rows);
    rows.sort_by(|a, b| b.in_use.cpus.cmp(&a.in_use.cpus).then(b.recent_cpu_ms.total_cmp(&a.recent_cpu_ms)));
    rows.truncate(USERS_MAX);
    rows
}

/// How the capacity of one or more agents is divided.
#[derive(Default)]
struct Occupancy {
    by_owner: BTreeMap<Owner, Resources>,
    other_work: Resources,
    /// The part of `other_work` that belongs to each other project.
    by_project: BTreeMap<ProjectId, Resources>,
    free: Resources,
    unavailable: Resources,
}

impl Occupancy {
    /// Divides an agent's capacity among the project's users, other work, and what is left over.
    fn of(world: &World, project: ProjectId, agent: AgentId, is_available: bool) -> Occupancy {
        let mut occupancy = Occupancy::default();
        let mut unoccupied = world.scheduler.fleet()[agent].capacity;
        // Count the leases that reserve resources first. Short shards reserve nothing, so they come last and are
        // counted only against the CPUs that are left.
        let mut grants = Vec::from_iter(world.scheduler.leases().of(agent));
        grants.sort_by_key(|grant| grant.reserved == Resources::NONE);
        for grant in grants {
            let occupied =
                grant.reserved.at_least(Resources::one_cpu(0)).times(grant.active_count()).at_most(unoccupied);
            unoccupied = unoccupied.minus(occupied);
            // Count spot checks together with other projects' work, so that a job's owner cannot tell which agents are
            // checking the job's results.
            let share = match world.jobs.get(grant.job).filter(|job| job.project() == project && grant.role.is_work()) {
                Some(job) => occupancy.by_owner.entry(world.tenants.user_of(job.by.key)).or_default(),
                None => &mut occupancy.other_work,
            };
            *share = share.plus(occupied);
            if let Some(job) = world.jobs.get(grant.job).filter(|job| job.project() != project && grant.role.is_work())
            {
                let share = occupancy.by_project.entry(job.project()).or_default();
                *share = share.plus(occupied);
            }
        }
        if is_available {
            Occupancy { free: unoccupied, ..occupancy }
        } else {
            Occupancy { unavailable: unoccupied, ..occupancy }
        }
    }

    fn add(&mut self, other: Occupancy) {
        for (owner, occupied) in other.by_owner {
            let share = self.by_owner.entry(owner).or_default();
            *share = share.plus(occupied);
        }
        for (project, occupied) in other.by_project {
            let share = self.by_project.entry(project).or_default();
            *share = share.plus(occupied);
        }
        self.other_work = self.other_work.plus(other.other_work);
        self.free = self.free.plus(other.free);
        self.unavailable = self.unavailable.plus(other.unavailable);
    }
}

/// A response that is being built.
struct UsageBuilder<'w> {
    world: &'w World,
    project: ProjectId,
    caller: Option<UserId>,
    users: BTreeMap<Owner, UserUsage>,
    body: ProjectUsage,
}

impl<'w> UsageBuilder<'w> {
    /// Starts a report with a project's users and jobs.
    fn new(world: &'w World, project: ProjectId, caller: Option<UserId>) -> UsageBuilder<'w> {
        let as_of_index = world.head.events;
        let body = ProjectUsage { project: project.to_string(), as_of_index, ..ProjectUsage::default() };
        let mut builder = UsageBuilder { world, project, caller, users: BTreeMap::new(), body };
        builder.add_totals();
        builder.add_jobs();
        builder
    }

    /// Adds up the CPU time, the storage and the jobs of all users.
    fn sum(self) -> UserUsage {
        let mut sum = UserUsage::default();
        for user in self.users.into_values() {
            sum.cpu_ms += user.cpu_ms;
            sum.recent_cpu_ms += user.recent_cpu_ms;
            sum.storage_bytes += user.storage_bytes;
            sum.running_jobs += user.running_jobs;
            sum.waiting_jobs += user.waiting_jobs;
        }
        sum
    }

    /// Returns a user's entry in the usage report, adding it if necessary.
    fn user(&mut self, owner: Owner) -> &mut UserUsage {
        self.users.entry(owner).or_insert_with(|| {
            let user = owner.and_then(|id| self.world.tenants.users().get(id));
            UserUsage {
                id: owner.map(|id| id.to_string()),
                name: user.map_or(NO_USER.into(), |user| user.name.clone()),
                removed: user.is_some_and(|user| user.removed.is_some()),
                own: owner.is_some() && owner == self.caller,
                ..UserUsage::default()
            }
        })
    }

    /// Adds the project's users, with the CPU time and the storage that the state has recorded.
    fn add_totals(&mut self) {
        let world = self.world;
        for (id, _) in world.tenants.users().of_project(self.project).filter(|(_, user)| user.removed.is_none()) {
            // Create the row, so that users without any usage are listed too.
            self.user(Some(id));
        }
        for (owner, time) in world.ledger.cpu_usage(self.project) {
            let user = self.user(owner);
            user.cpu_ms += time.total_ns() as f64 / 1e6;
            user.recent_cpu_ms += time.recent_ns(world.at) as f64 / 1e6;
        }
        for (owner, bytes) in world.tenants.blobs().bytes_by_user(self.project) {
            self.user(owner).storage_bytes = bytes;
        }
    }

    /// Lists the agents with the most free CPUs, and totals the capacity and occupancy of all of them. Returns what
    /// each other project occupies.
    fn add_agents(&mut self, agents: &[AgentId]) -> BTreeMap<ProjectId, Resources> {
        let world = self.world;
        let mut total = Occupancy::default();
        let mut total_capacity = Resources::NONE;
        for &id in agents {
            let capacity = world.scheduler.fleet()[id].capacity;
            let available = world.agent_state(id) != AgentState::Draining
                && matches!(world.verification.trust()[id].trust_level, TrustLevel::Probation | TrustLevel::Trusted);
            let occupancy = Occupancy::of(world, self.project, id, available);
            let users = occupancy.by_owner.keys().map(|owner| self.user(*owner).name.clone()).collect();
            self.body.agents.push(AgentUsage {
                id: id.to_string(),
                host: world.agents[id].capabilities.host.clone(),
                available,
                capacity: capacity.into(),
                free: occupancy.free.into(),
                users,
                has_other_work: occupancy.other_work != Resources::NONE,
            });
            total.add(occupancy);
            total_capacity = total_capacity.plus(capacity);
        }
        for (owner, in_use) in total.by_owner {
            self.user(owner).in_use = in_use.into();
        }
        self.body.agents.sort_by_key(|agent| Reverse(agent.free.cpus));
        self.body.agents.truncate(AGENTS_MAX);
        self.body.agent_count = agents.len() as u64;
        self.body.capacity = total_capacity.into();
        self.body.free = total.free.into();
        self.body.unavailable = total.unavailable.into();
        self.body.other_work = total.other_work.into();
        total.by_project
    }

    /// Adds the unfinished jobs to their owners' totals, and groups those that wait by owner, reason and demand.
    fn add_jobs(&mut self) {
        let world = self.world;
        let mut supplies = Supplies::default();
        let mut sets: BTreeMap<_, Vec<(JobId, &Job)>> = BTreeMap::new();
        for id in world.jobs.of_project_from(self.project, JobId(0)) {
            let Some(job) = world.jobs.unfinished(id) else { continue };
            let owner = world.tenants.user_of(job.by.key);
            // A job that is only waiting for its client to add tasks does not count as queued.
            let why = Explainer(world).waiting(id, job, &mut supplies);
            let reason = why.map(|why| why.code).filter(|reason| *reason != Reason::AwaitingTasks);
            let is_running = job.running_count() > 0;
            let running_ms = world.running_cpu_ms(id) as f64;
            let user = self.user(owner);
            if is_running {
                user.running_jobs += 1;
            } else if reason.is_some() {
                user.waiting_jobs += 1;
            }
            user.cpu_ms += running_ms;
            user.recent_cpu_ms += running_ms;
            if let Some(reason) = reason {
                let demand = job.stages.last().map(|stage| &stage.demand);
                sets.entry((owner, reason, demand)).or_default().push((id, job));
                self.body.waiting_job_count += 1;
            }
        }

        // List the caller's own jobs first, and then the oldest.
        let mut waiting_sets = Vec::from_iter(sets);
        waiting_sets.sort_by_key(|((owner, ..), jobs)| (*owner != self.caller, jobs[0].0));
        for ((owner, reason, _), jobs) in waiting_sets.into_iter().take(WAITING_MAX) {
            let (id, oldest) = jobs[0];
            let user = &self.users[&owner];
            self.body.waiting.push(WaitingJobs {
                job: id.to_string(),
                name: oldest.submitted.name.clone(),
                created_at: oldest.created_at.to_string(),
                owner: user.name.clone(),
                own: user.own,
                job_count: jobs.len() as u64,
                queued: jobs.iter().map(|(_, job)| job.queued_count()).fold(0, u64::saturating_add),
                reason,
                headline: Explainer(world).job(id, Audience::Client).expect("the job is in the state").headline,
            });
        }
    }
}
