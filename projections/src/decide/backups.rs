//! Backups: shards that take one agent too long are given to another one as well, and the first result counts.

use super::Decider;
use crate::state::World;
use alloc::vec::Vec;
use forge_event::*;

/// Slow grants that one turn considers: so many of the oldest, and so many others.
const SLOW_GRANTS_SEEN_MAX: usize = 512;

/// Shards of a slow grant that the same agents had.
struct SlowShards {
    job: JobId,
    shards: Vec<ShardIndex>,
    /// Agents that must not have them again.
    without: Vec<AgentId>,
    last_attempt: AttemptNumber,
}

impl World {
    /// The shards of a grant that may have a backup.
    fn slow_shards(&self, holder: AgentId, assigned: EventIndex) -> Vec<SlowShards> {
        // An attempt that ended in this turn may have been the last of its grant.
        let Some(grant) = self.scheduler.leases.granted(holder, assigned) else { return Vec::new() };
        let (job, backups) = (grant.job, &self.added.backups);
        let retries = self.scheduler.work.get(&job).map(|work| &work.retries);
        let mut groups: Vec<SlowShards> = Vec::new();
        let has_none =
            |shard: &ShardIndex| !backups.has_newer(job, *shard, grant.attempt) && backups.has_room(job, *shard);
        // Long shards tell how far they are. Unless the agent is slow, they only need time.
        let is_slow = self.reputation_of(holder).is_slow();
        let has_checkpoint = |shard| self.partial_shard(job, shard).is_some_and(|partial| partial.checkpoint.is_some());
        for shard in grant.shards.iter().filter(has_none).filter(|shard| is_slow || !has_checkpoint(*shard)) {
            let known = backups.attempts.get(&(job, shard)).filter(|attempts| !attempts.running.is_empty());
            let mut without = known.map_or_else(|| alloc::vec![holder], |attempts| attempts.agents.clone());
            // Those that failed at the shard, or did not sign its result.
            without
                .extend(retries.and_then(|r| r.get(&shard)).into_iter().flat_map(|retry| retry.avoid.iter().copied()));
            let last_attempt = backups.last_attempt(job, shard, grant.attempt);
            match groups.iter_mut().find(|group| group.without == without && group.last_attempt == last_attempt) {
                Some(group) => group.shards.push(shard),
                None => groups.push(SlowShards { job, shards: alloc::vec![shard], without, last_attempt }),
            }
        }
        groups
    }

    fn may_back_up(&self, agent: AgentId) -> bool {
        let reputation = self.reputation_of(agent);
        // A liar answers at once, and would win every race for a shard that was just taken from it.
        let is_suspect = self.batch.rules_version >= RulesVersion(8) && reputation.is_suspect();
        !reputation.is_slow() && !is_suspect
    }

    /// When the next running attempt becomes slow.
    pub(super) fn next_slow_time(&self) -> Option<Timestamp> {
        self.added.backups.next_slow(self.cluster.base_of(self.at)).map(|base| self.cluster.deadline_of(base))
    }
}

impl Decider<'_> {
    /// Ends attempts at shards whose result another agent gave in this turn.
    pub(super) fn raced(&mut self) {
        while let Some(first) = self.world.batch.raced.front().cloned() {
            let LeaseId { job, attempt, .. } = first.lease;
            if self.world.job(job).ended.is_some() {
                // All leases of the job are revoked.
                self.world.batch.raced.pop_front();
                continue;
            }
            let raced = self.world.batch.raced.iter().map(|raced| (raced.agent, raced.lease));
            let alike =
                raced.filter(|(agent, lease)| (*agent, lease.job, lease.attempt) == (first.agent, job, attempt));
            let shards = Runs::unsorted(alike.map(|(_, lease)| lease.shard).collect());
            self.push(LeaseRevoked { job, agent: first.agent, shards, attempt, reason: RevokeReason::Raced });
        }
    }

    pub(super) fn assign_backups(&mut self, left: &mut u64) {
        let now = self.world.cluster.base_of(self.world.at);
        let random = u64::from_le_bytes(*self.world.batch.salt.first_chunk().expect("a salt has 32 bytes"));
        let slow = self.world.added.backups.slow(now, SLOW_GRANTS_SEEN_MAX, random);
        let mut busy: Vec<bool> = alloc::vec![false; self.world.scheduler.shapes.len()];
        for (holder, assigned) in slow {
            for SlowShards { job, shards, without, last_attempt } in self.world.slow_shards(holder, assigned) {
                let shape = self.world.scheduler.work.get(&job).expect("only open jobs are watched").shape;
                let Some(attempt) = last_attempt.checked_add(1).filter(|_| !busy[shape as usize]) else { continue };
                let mut rest = &shards[..];
                while !rest.is_empty() && *left > 0 && !self.is_spent() {
                    let may = |id| !without.contains(&id) && self.world.may_back_up(id);
                    let Some(agent) = self.world.best_agent(job, may) else {
                        busy[shape as usize] = self.world.best_agent(job, |_| true).is_none();
                        break;
                    };
                    // Spread them, so that they end soon.
                    let even = rest.len().div_ceil(self.world.ready_count(shape).max(1) as usize);
                    let (now, later) = rest.split_at(even.min(self.world.room_for_job(job, agent) as usize));
                    *left = left.saturating_sub(now.len() as u64);
                    self.assign(job, agent, Runs::ascending(now.iter().copied()), attempt, Role::Speculative);
                    rest = later;
                }
            }
        }
    }
}
