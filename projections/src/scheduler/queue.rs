//! The queue of waiting shards, both new work and retries, in fair-share order.
//!
//! Serving jobs in order of arrival would let one huge job block everyone. Serving them round robin would reward a user
//! for submitting many jobs, or long shards. The queue therefore uses hierarchical start-time fair queueing (Goyal, Vin
//! and Cheng 1996) on three levels: between projects, between the users in a project, and between one user's jobs.
//!
//! Each project, user and job has a *virtual time*. An assignment advances all three by the work assigned divided by
//! their weight. A project has a configured weight, all users weigh the same, and a job's weight is 2 to the power of
//! its priority (0 to 9). Work is measured in micro-credits: the price of a typical shard, times the CPUs that the
//! shard blocks on its agent. A task that runs longer than is typical is charged the excess afterwards.
//!
//! To find the next job, the queue takes the project with the lowest virtual time, then that project's user with the
//! lowest, and then that user's job with the lowest. On every level, the lower ID wins a tie. Within a job,
//! retries go before *untouched* shards, which have had no attempt. [`QueuePosition`] is a position in this order.
//!
//! In the code, the user who submitted a job is its *owner*, and a
//! group's *clock* is the highest virtual time at which one of its members was served.
//!
//! # Example
//!
//! Project A has weight 200, project B has weight 100 and a higher ID, and every assignment is worth 600 micro-credits.
//!
//! ```text
//! served           A   B   A   A   B
//! time of A    0   3   3   6   9   9
//! time of B    0   0   6   6   6  12
//! ```
//!
//! Now a new project C submits a similar job. If C started at 0, it would get every agent until it had caught up. C's
//! virtual time is therefore raised to 9, that of the first project in line. A wins the tie, and C is served after A.
//!
//! # Searching
//!
//! A *queue entry* ([`QueueEntry`]) stands for a job's untouched shards, or for a group of its retries. Each entry has
//! a size (CPUs, memory, disk space and GPUs) and a *requirement class* ([`RequirementClass`]), which is what its
//! shards require of an agent apart from CPUs, memory and disk space. Entries are indexed by both, so [`Queue::first`]
//! does not visit work that exceeds the free capacity ([`FreeCapacity`]). Virtual times are shared by all requirement
//! classes.
//!
//! # Arrivals
//!
//! When a job gets new shards or returns to the queue, its project, its user and the job itself each catch up as C did,
//! with the first competitor on their own level. Only entries of the same requirement class and no larger size count as
//! competitors, because others may fit no agent and so have a stale virtual time. Without a competitor, the floor is
//! the highest virtual time at which anyone was served on that level (in the same project, or of the same user).
//!
//! A new job starts just behind that floor, by less if its priority is higher. It also starts behind its user's first
//! waiting job of that requirement class that has been served before, unless the new job has a higher priority.
//! Otherwise a stream of tiny jobs would starve a running one.
//!
//! # Invariants
//!
//! * Virtual times never decrease, so idle time earns no credit. A change of priority affects only later charges.
//! * A project at its quota of running shards is offered only its retries, which already count towards the quota.

mod competitors;

use crate::collections::{Bound, CowMap, CowSet, Interner};
use crate::demand::Demand;
use crate::digest::impl_root;
use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::cell::Cell;
use core::ops::RangeInclusive;
use forge_event::{DurationMs, JobId, ProjectId, Resources, UserId};
use serde::{Deserialize, Serialize};

/// The scale of *virtual time*, which measures how much service a project, user or job has received. One micro-credit
/// of work at weight 1 advances a virtual time by this much.
const STRIDE: u128 = 1 << 32;
/// Maximum number of sizes that a [`FreeCapacity`] lists. Further sizes are merged into the last one, which overstates
/// what is free. That only makes a search of the queue slower.
const FREE_CAPACITY_SIZES_MAX: usize = 64;

/// The ID of a [requirement class](Demand::requirement_class): what a shard requires of an agent, apart from the
/// amounts of CPUs, memory and disk space.
pub(crate) type RequirementClass = u32;

/// A group of one job's waiting shards that have the same requirements: either retries, or shards that have had no
/// attempt (`Untouched`). A job's entries are served in the sort order of this enum, so retries go first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug, Default)]
pub(crate) enum QueueEntry {
    Retries {
        stage: u16,
        /// See [`History::runs_alone`](super::History::runs_alone).
        are_suspect: bool,
        /// See [`History::stay_min`](super::History::stay_min).
        stay_min: DurationMs,
    },
    #[default]
    Untouched,
}

/// The least amount of each resource that some waiting work needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Smallest(pub Resources);

impl Smallest {
    /// Returns the least amount of each resource among the values in a range of a map.
    pub fn within<K: Ord + Clone, V: Clone>(map: &CowMap<K, V, Smallest>, range: RangeInclusive<K>) -> Resources
    where
        Smallest: Bound<V>,
    {
        let least = Cell::new(Resources::MAX);
        // The search skips whatever cannot lower the minimum found so far.
        for (_, value) in map.search(range, |Smallest(size)| !size.covers(least.get())) {
            least.set(least.get().at_most(Smallest::of(value).0));
        }
        least.get()
    }
}

impl Bound<Resources> for Smallest {
    fn of(size: &Resources) -> Smallest {
        Smallest(*size)
    }

    fn merge(self, other: Smallest) -> Smallest {
        Smallest(self.0.at_most(other.0))
    }
}

/// The shard sizes that agents have room for. A search of the queue skips work that does not fit within any of the
/// listed sizes.
#[derive(Clone, Debug, Default)]
pub(crate) struct FreeCapacity(Cow<'static, [Resources]>);

impl FreeCapacity {
    pub const UNLIMITED: FreeCapacity = FreeCapacity(Cow::Borrowed(&[Resources::MAX]));

    /// Whether one of the listed sizes covers `size` in every resource.
    pub fn fits(&self, size: Resources) -> bool {
        self.0.iter().any(|largest| largest.covers(size))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a size, so that any shard up to that size fits.
    pub fn add(&mut self, size: Resources) {
        if self.fits(size) {
            return;
        }
        let sizes = self.0.to_mut();
        sizes.retain(|listed| !size.covers(*listed));
        // If the list is full, its last size grows to cover the new one.
        match sizes.get_mut(FREE_CAPACITY_SIZES_MAX - 1) {
            Some(last) => *last = last.at_least(size),
            None => sizes.push(size),
        }
    }
}

/// The position of an entry in the queue. The lowest is served first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct QueuePosition {
    project_time: u128,
    pub project: ProjectId,
    owner_time: u128,
    pub owner: UserId,
    job_time: u128,
    pub job: JobId,
    pub entry: QueueEntry,
}

/// One level of the fair-share hierarchy: the projects, or the users in each project. The members `M` of each group `G`
/// take turns, in the order of their *virtual time*, which measures the service that they have received. A member can
/// have waiting work of several requirement classes at once.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
struct Level<G: Ord + Copy, M: Ord + Copy> {
    /// The waiting members of each requirement class and group, by the virtual time at which they were listed. A member
    /// that has been served in another requirement class since is not moved, so that a charge does not have to visit
    /// all of its requirement classes.
    waiting: CowSet<Listing<G, M>>,
    /// The virtual time under which each member is listed in `waiting`.
    listed_at: CowMap<(RequirementClass, G, M), u128>,
    times: CowMap<(G, M), u128>,
    /// For each group, the highest virtual time (service received) that any member had when it was served. A member
    /// that arrives without competitors starts from this value.
    clocks: CowMap<G, u128>,
}

type Listing<G, M> = ((RequirementClass, G), (u128, M));
type Projects = Level<(), ProjectId>;
type Owners = Level<ProjectId, UserId>;

impl_root!(Projects { waiting, listed_at, times, clocks });
impl_root!(Owners { waiting, listed_at, times, clocks });

impl<G: Ord + Copy, M: Ord + Copy + Default> Level<G, M> {
    fn time(&self, group: G, member: M) -> u128 {
        self.times.get(&(group, member)).copied().unwrap_or(0)
    }

    fn members(&self, requirement_class: RequirementClass, group: G) -> impl Iterator<Item = (u128, M)> {
        self.waiting.of((requirement_class, group)).copied()
    }

    /// Returns what `find` returns for the member with the lowest virtual time for which it finds anything.
    ///
    /// Only the group's members that are waiting with `requirement_class` are considered. `find` gets a member's
    /// current virtual time and the member.
    fn first(
        &self,
        requirement_class: RequirementClass,
        group: G,
        find: impl Fn(u128, M) -> Option<QueuePosition>,
    ) -> Option<QueuePosition> {
        let mut best: Option<((u128, M), QueuePosition)> = None;
        for listed_key @ (_, member) in self.members(requirement_class, group) {
            // Members are sorted by the virtual time at which they were listed, and their current time can only be
            // higher. Once the listed time exceeds the best one found, no later member can win.
            if best.is_some_and(|(best_key, _)| best_key < listed_key) {
                break;
            }
            let time = self.time(group, member);
            if best.is_none_or(|(best_key, _)| (time, member) < best_key)
                && let Some(position) = find(time, member)
            {
                best = Some(((time, member), position));
            }
        }
        best.map(|(_, position)| position)
    }

    /// Records that a project or user has waiting work of a requirement class, at its current place in fair-share
    /// order.
    fn list(&mut self, requirement_class: RequirementClass, group: G, member: M) {
        let time = self.time(group, member);
        let key = |time| ((requirement_class, group), (time, member));
        match self.listed_at.insert((requirement_class, group, member), time) {
            Some(old) => self.waiting.replace(&key(old), key(time)),
            None => self.waiting.set_member(key(time), true),
        }
    }

    fn unlist(&mut self, requirement_class: RequirementClass, group: G, member: M) {
        if let Some(time) = self.listed_at.remove(&(requirement_class, group, member)) {
            self.waiting.remove(&((requirement_class, group), (time, member)));
        }
    }

    /// Raises the virtual time (the service counted as received) of a project or user that starts waiting, so that it
    /// gains nothing from having been idle. The minimum is `competitor_time`, that of the first competitor in line, or
    /// without one the virtual time at which the group was last served.
    fn catch_up(&mut self, group: G, member: M, competitor_time: Option<u128>) {
        let floor = competitor_time.or(self.clocks.get(&group).copied()).unwrap_or(0);
        if self.time(group, member) < floor {
            self.times.insert((group, member), floor);
        }
    }

    /// Charges a project or user for service by adding `elapsed` to its virtual time. The group's entry in `clocks` is
    /// raised to the member's virtual time before the charge.
    fn charge(&mut self, group: G, member: M, elapsed: u128) {
        let time = self.times.get_or_default((group, member));
        let clock = self.clocks.get_or_default(group);
        *clock = (*clock).max(*time);
        *time += elapsed;
    }
}

/// Whether a queue entry has retries, further shards of a job that has started, or the first shards of a new job.
/// Entries are indexed by this, because some searches want only jobs that have started.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
enum Progress {
    Retrying,
    /// The shards have had no attempt, but their job has been served before.
    Continuing,
    New,
}

impl Progress {
    const ALL: [Progress; 3] = [Progress::Retrying, Progress::Continuing, Progress::New];
}

/// Identifies one sorted list in the queue: a user's entries in one project that have the same requirement class and
/// the same `Progress`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
struct List {
    #[serde(rename = "shape")]
    requirement_class: RequirementClass,
    project: ProjectId,
    owner: UserId,
    progress: Progress,
}

/// The sort key of an entry in the queue: its list, its job's virtual time (the service received, lowest first), the
/// job, and which of the job's entries it is.
type Key = (List, u128, JobId, QueueEntry);

/// One of a job's entries in the queue.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
struct Waiting {
    #[serde(rename = "part")]
    entry: QueueEntry,
    #[serde(rename = "shape")]
    requirement_class: RequirementClass,
    /// A lower bound on what the next shard of the entry needs.
    size: Resources,
}

/// An admitted job, whether or not it has anything waiting.
#[derive(Clone, Serialize, Deserialize, Debug)]
struct Member {
    project: ProjectId,
    owner: UserId,
    priority: u8,
    /// The job's virtual time, which grows with the service that the job receives. It is 0 until the job first has
    /// waiting shards.
    time: u128,
    #[serde(rename = "has_had_turn")]
    has_been_served: bool,
    entries: Vec<Waiting>,
}

impl Member {
    /// Returns the key under which one of the job's entries is stored in the queue.
    fn key(&self, job: JobId, waiting: &Waiting) -> Key {
        let progress = match waiting.entry {
            QueueEntry::Retries { .. } => Progress::Retrying,
            QueueEntry::Untouched if self.has_been_served => Progress::Continuing,
            QueueEntry::Untouched => Progress::New,
        };
        let list =
            List { requirement_class: waiting.requirement_class, project: self.project, owner: self.owner, progress };
        (list, self.time, job, waiting.entry)
    }
}

/// All work that is waiting for an agent.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub(crate) struct Queue {
    #[serde(rename = "shapes")]
    requirement_classes: Interner<Demand>,
    projects: Projects,
    /// The projects that have reached their quota of running shards. Their retries may still start, because those
    /// already count towards the quota.
    throttled: CowSet<ProjectId>,
    owners: Owners,
    jobs: CowMap<JobId, Member>,
    /// For each user in each project, the highest virtual time (service received) that any of their jobs had when it
    /// was served. A job that arrives without competitors starts from this value.
    job_clocks: CowMap<(ProjectId, UserId), u128>,
    /// The resources that the next shard of each queue entry needs at least. Each of the lists is in fair-share order.
    entries: CowMap<Key, Resources, Smallest>,
}

impl_root!(Queue { projects, throttled, owners, jobs, job_clocks, entries; requirement_classes });

/// The queue entries that earlier searches in a series have already returned, so that the next search skips them.
#[derive(Default)]
pub(crate) struct Passed {
    entries: BTreeSet<(JobId, QueueEntry)>,
    /// For each user in each project, where the next search of their entries resumes, as a job's virtual time and ID.
    cursors: BTreeMap<(ProjectId, UserId), (u128, JobId)>,
}

impl Passed {
    /// Makes further searches skip the queue entry at `position`, and the entries of the same user that come before it.
    pub fn add(&mut self, position: QueuePosition) {
        self.entries.insert((position.job, position.entry));
        self.cursors.insert((position.project, position.owner), (position.job_time, position.job));
    }

    /// Makes further searches skip all entries of the user who has the entry at `position`.
    pub fn add_owner(&mut self, position: QueuePosition) {
        self.cursors.insert((position.project, position.owner), (u128::MAX, JobId(0)));
    }
}

/// What a search of the queue is looking for.
#[derive(Clone, Copy)]
struct Search<'a> {
    requirement_class: RequirementClass,
    free_capacity: &'a FreeCapacity,
    passed: &'a Passed,
    progress: &'a [Progress],
}

/// Whether a job whose queue entries are being replaced has been competing for agents all along, or may have been idle.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Activity {
    Continuous,
    /// The job has new work or has been resumed, so it may have been idle until now.
    Arriving,
}

impl Queue {
    /// Returns the distinct demands that queued work makes on agents.
    pub fn requirement_classes(&self) -> &Interner<Demand> {
        &self.requirement_classes
    }

    /// Returns the requirement classes with which a job is waiting, starting with that of its next shard.
    pub fn requirement_classes_of(&self, job: JobId) -> impl Iterator<Item = RequirementClass> {
        self.jobs.get(&job).into_iter().flat_map(|member| &member.entries).map(|waiting| waiting.requirement_class)
    }

    /// Returns the project and the owner of an admitted, unfinished job.
    pub fn person_of(&self, job: JobId) -> Option<(ProjectId, UserId)> {
        self.jobs.get(&job).map(|member| (member.project, member.owner))
    }

    /// Returns the position of a job's first entry, or `None` if the job is not waiting.
    pub fn position_of(&self, job: JobId) -> Option<QueuePosition> {
        let &Member { project, owner, time: job_time, ref entries, .. } = self.jobs.get(&job)?;
        let project_time = self.projects.time((), project);
        let owner_time = self.owners.time(project, owner);
        Some(QueuePosition { project_time, project, owner_time, owner, job_time, job, entry: entries.first()?.entry })
    }

    /// Whether the project has reached its quota of running shards.
    pub fn is_throttled(&self, project: ProjectId) -> bool {
        self.throttled.contains(&project)
    }

    /// Returns the position of the waiting work that is next in fair-share order, among the queue entries that have
    /// `requirement_class`, fit into `free_capacity` and are not in `passed`.
    pub fn first(
        &self,
        requirement_class: RequirementClass,
        free_capacity: &FreeCapacity,
        passed: &Passed,
    ) -> Option<QueuePosition> {
        let search = Search { requirement_class, free_capacity, passed, progress: &Progress::ALL };
        // All projects are in one group, whose key is `()`. Each level fills in its own virtual time in the position.
        self.projects.first(requirement_class, (), |project_time, project| {
            Some(QueuePosition { project_time, ..self.first_of_project(&search, project)? })
        })
    }

    /// Returns the first queue entry of a project that matches the search, taking the project's users in fair-share
    /// order.
    fn first_of_project(&self, search: &Search<'_>, project: ProjectId) -> Option<QueuePosition> {
        self.owners.first(search.requirement_class, project, |owner_time, owner| {
            Some(QueuePosition { owner_time, ..self.first_of_owner(search, project, owner)? })
        })
    }

    /// Returns the first of a user's queue entries that matches the search. If the project has reached its quota of
    /// running shards, only retries match.
    fn first_of_owner(&self, search: &Search<'_>, project: ProjectId, owner: UserId) -> Option<QueuePosition> {
        // Carry on behind the entries of this owner that earlier searches have dealt with.
        let from = search.passed.cursors.get(&(project, owner)).copied().unwrap_or_default();
        // The entries are in separate lists for retries, started jobs and new jobs. Take the first entry that fits from
        // each list, and then the earliest of those.
        let first_with_progress = |&progress| {
            let mut keys = self.listed(
                List { requirement_class: search.requirement_class, project, owner, progress },
                from,
                search.free_capacity,
            );
            let &(_, job_time, job, entry) =
                keys.find(|(_, _, job, entry)| !search.passed.entries.contains(&(*job, *entry)))?;
            Some(QueuePosition { project, owner, job_time, job, entry, ..QueuePosition::default() })
        };
        // A project is throttled at its quota of running shards. Its retries already count towards that quota.
        let may_start = |progress: &&Progress| **progress == Progress::Retrying || !self.is_throttled(project);
        search.progress.iter().filter(may_start).filter_map(first_with_progress).min()
    }

    /// Returns the entries of one [`List`] (an owner's entries of one requirement class and progress) that fit into
    /// `free_capacity`, from this virtual time and job on.
    fn listed(
        &self,
        list: List,
        (time, job): (u128, JobId),
        free_capacity: &FreeCapacity,
    ) -> impl Iterator<Item = &Key> {
        // The range runs from the lowest possible key at that time and job, to a time that no entry has. The search
        // skips each subtree whose smallest entry does not fit.
        let first_entry = QueueEntry::Retries { stage: 0, are_suspect: false, stay_min: DurationMs(0) };
        let keys = (list, time, job, first_entry)..=(list, u128::MAX, JobId(0), QueueEntry::Untouched);
        self.entries.search(keys, |Smallest(size)| free_capacity.fits(*size)).map(|(key, _)| key)
    }

    /// Returns the entries of a requirement class that fit into `free_capacity` and may start, in no particular order.
    pub fn startable(
        &self,
        requirement_class: RequirementClass,
        free_capacity: &FreeCapacity,
    ) -> impl Iterator<Item = (JobId, QueueEntry)> {
        let lists = self.projects.members(requirement_class, ()).flat_map(move |(_, project)| {
            let owners = self.owners.members(requirement_class, project);
            owners.flat_map(move |(_, owner)| {
                Progress::ALL.map(|progress| List { requirement_class, project, owner, progress })
            })
        });
        lists
            .filter(move |list| list.progress == Progress::Retrying || !self.is_throttled(list.project))
            .flat_map(move |list| self.listed(list, Default::default(), free_capacity))
            .map(|(_, _, job, entry)| (*job, *entry))
    }

    /// Returns the job of each of a project's entries with one requirement class.
    pub fn jobs(&self, requirement_class: RequirementClass, project: ProjectId) -> impl Iterator<Item = JobId> {
        self.owners
            .members(requirement_class, project)
            .flat_map(move |(_, owner)| self.jobs_of_owner(requirement_class, project, owner))
    }

    /// Returns the job of each of a user's entries with one requirement class.
    pub fn jobs_of_owner(
        &self,
        requirement_class: RequirementClass,
        project: ProjectId,
        owner: UserId,
    ) -> impl Iterator<Item = JobId> {
        let lists = Progress::ALL.map(|progress| List { requirement_class, project, owner, progress });
        lists
            .into_iter()
            .flat_map(|list| self.listed(list, Default::default(), const { &FreeCapacity::UNLIMITED }))
            .map(|(_, _, job, _)| *job)
    }

    pub(super) fn add_job(&mut self, job: JobId, project: ProjectId, owner: UserId, priority: u8) {
        self.jobs
            .insert(job, Member { project, owner, priority, time: 0, has_been_served: false, entries: Vec::new() });
    }

    pub(super) fn remove_job(&mut self, job: JobId) {
        self.set_entries(job, &[], Activity::Continuous);
        self.jobs.remove(&job);
    }

    pub(super) fn set_priority(&mut self, job: JobId, priority: u8) {
        self.jobs.get_mut(&job).expect("the job is admitted").priority = priority;
    }

    pub(super) fn set_throttled(&mut self, project: ProjectId, is_throttled: bool) {
        self.throttled.set_member(project, is_throttled);
    }

    /// Replaces a job's entries. Each entry is given with a demand of its requirement class, and with its size.
    ///
    /// If `activity` is `Arriving`, the job may have been idle, so the virtual times of the job, its owner and its
    /// project are raised to those of their competitors.
    pub(super) fn set_entries(
        &mut self,
        job: JobId,
        entries: &[(QueueEntry, Cow<'_, Demand>, Resources)],
        activity: Activity,
    ) {
        let old = self.jobs.get(&job).expect("the job is admitted");
        let is_unchanged = old.entries.len() == entries.len()
            && old.entries.iter().zip(entries).all(|(waiting, (entry, demand, size))| {
                waiting.entry == *entry
                    && waiting.size == *size
                    && demand.has_requirement_class_of(&self.requirement_classes[waiting.requirement_class])
            });
        if is_unchanged {
            return;
        }
        let old = old.clone();
        let mut new = Member { entries: Vec::new(), ..old };
        for &(entry, ref demand, size) in entries {
            // Requirement classes are numbered and reference-counted. The old entries release theirs below.
            let waiting = Waiting {
                entry,
                requirement_class: self.requirement_classes.acquire(demand.requirement_class()),
                size,
            };
            if activity == Activity::Arriving {
                let floor = self.catch_up(&old, &waiting);
                // A new job (virtual time 0) starts slightly behind the floor. The offset shrinks with its priority, so
                // that of several new jobs, the one with the highest priority is served first.
                new.time = if new.time == 0 { floor + (STRIDE >> new.priority) } else { new.time.max(floor) };
            }
            new.entries.push(waiting);
        }

        let Member { project, owner, .. } = old;
        for waiting in &old.entries {
            self.entries.remove(&old.key(job, waiting));
        }
        for waiting in &new.entries {
            // A search descends from projects to owners to entries, so the entry has to be listed on all three levels.
            self.entries.insert(new.key(job, waiting), waiting.size);
            self.owners.list(waiting.requirement_class, project, owner);
            self.projects.list(waiting.requirement_class, (), project);
        }
        // Unlist the owner and the project from each requirement class for which they no longer have an entry.
        for Waiting { requirement_class, .. } in old.entries {
            if self.jobs_of_owner(requirement_class, project, owner).next().is_none() {
                self.owners.unlist(requirement_class, project, owner);
            }
            if self.owners.members(requirement_class, project).next().is_none() {
                self.projects.unlist(requirement_class, (), project);
            }
            self.requirement_classes.release(requirement_class);
        }
        self.jobs.insert(job, new);
    }

    /// Keeps a job that has been idle from gaining an advantage when it gets a new queue entry. The queue serves the
    /// lowest virtual time (service received) first, so this raises the virtual times of the job's project and user to
    /// those of their first competitors. Returns the corresponding virtual time for the job itself.
    ///
    /// Entries with larger shards do not count as competitors: they may fit no agent, in which case their virtual time
    /// is stale.
    ///
    /// The caller raises the job's virtual time to the returned value.
    fn catch_up(
        &mut self,
        &Member { project, owner, priority, has_been_served, .. }: &Member,
        waiting: &Waiting,
    ) -> u128 {
        let mut free_capacity = FreeCapacity::default();
        free_capacity.add(waiting.size);
        let passed = &Passed::default();
        let search = Search {
            requirement_class: waiting.requirement_class,
            free_capacity: &free_capacity,
            passed,
            progress: &Progress::ALL,
        };
        // Find the first competitor on each level: among all projects, the project's owners, and the owner's jobs.
        let among_projects = self.first(waiting.requirement_class, &free_capacity, passed);
        let among_owners = self.first_of_project(&search, project);
        let among_jobs = self.first_of_owner(&search, project, owner);
        self.projects.catch_up((), project, among_projects.map(|competitor| competitor.project_time));
        self.owners.catch_up(project, owner, among_owners.map(|competitor| competitor.owner_time));
        let clock = self.job_clocks.get(&(project, owner)).copied();
        let floor = among_jobs.map(|competitor| competitor.job_time).or(clock).unwrap_or(0);
        if has_been_served {
            return floor;
        }
        // A new job waits behind its owner's first job that has already been served, unless it has a higher priority.
        // Otherwise a stream of tiny jobs would starve that job: each leaves after one assignment, so the virtual time
        // at which new jobs enter would never advance.
        let started = Search { progress: &[Progress::Retrying, Progress::Continuing], ..search };
        // Prefer a started job that is no larger than this entry, and otherwise take one of any size.
        let first_started = self.first_of_owner(&started, project, owner).or_else(|| {
            self.first_of_owner(&Search { free_capacity: &FreeCapacity::UNLIMITED, ..started }, project, owner)
        });
        match first_started {
            Some(first) if self.jobs.get(&first.job).is_some_and(|job| job.priority >= priority) => {
                first.job_time.max(floor)
            }
            _ => floor,
        }
    }

    /// Charges `work`, in micro-credits, to a job, its owner and its project.
    ///
    /// Each of their virtual times advances by `work` divided by its weight. `STRIDE` scales the times up, so that the
    /// division loses little precision.
    pub fn charge(&mut self, job: JobId, work: u128, project_weight: u16) {
        let member = self.jobs.get_mut(&job).expect("the job is admitted");
        let Member { project, owner, priority, time, .. } = *member;
        // The owner's clock is the latest virtual time at which any of its jobs was served. A job that arrives without
        // competitors starts there.
        let clock = self.job_clocks.get_or_default((project, owner));
        *clock = time.max(*clock);
        self.owners.charge(project, owner, work * STRIDE);
        self.projects.charge((), project, work * STRIDE / u128::from(project_weight));
        // This copy serves only to compute the entries' old keys.
        let before = Member { entries: Vec::new(), ..*member };
        member.has_been_served = true;
        member.time += (work * STRIDE) >> priority;
        // The keys of the entries contain the job's virtual time, so they have to move. The owner and the project are
        // listed again at their new times too.
        for waiting in &member.entries {
            self.entries.rekey(&before.key(job, waiting), member.key(job, waiting));
            self.owners.list(waiting.requirement_class, project, owner);
            self.projects.list(waiting.requirement_class, (), project);
        }
    }
}
