//! Decides which of a task's results stands.
//!
//! Each agent that has run a task to its end has one *vote*, which is its result. Votes with the same output form a
//! group. In an unverified job, outputs are not compared, so all failures agree. A group has a *quorum* if it has two
//! independent [voters](Voter), or as many as the client has asked for. [`Poll::verdict`] takes the first case that
//! applies:
//!
//! 1. A group has a quorum. Its result is confirmed, and every agent that succeeded with another result is *outvoted*.
//! 2. Another agent can be asked. The task runs again.
//! 3. Nobody else can be asked. The result with the most votes stands, but is not confirmed.
//!
//! The task is *undecided* wherever these rules would have to guess. In case 1, that is if the quorum consists of
//! timeouts, because those agents may only be slower than one that succeeded, or if the job would then have outvoted
//! most of its agents. In case 3, it is if any other group has succeeded, or if the largest group is a success that is
//! tied or that may not stand unconfirmed.
//!
//! For example, agent A of provider P returns output X, and agent B of provider Q returns Y. Neither group has a
//! quorum, so the task runs again. If agent C of provider R returns Y, then Y is confirmed and A is outvoted. If C
//! returns Z instead and there is no fourth agent, the task is undecided.

use super::thresholds::{ABSTENTIONS_MAX, EXTRA_VOTES_MAX};
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::cmp::Reverse;
use forge_event::{AgentId, Digest, ProviderId};

/// The party that casts a vote on a task's result: a whole provider, or a single agent. Agents that map to the same
/// `Voter` are not independent, so they count as one when they agree.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Voter {
    Provider(ProviderId),
    Agent(AgentId),
}

/// Returns whether `voters` contains at least `quorum` distinct voters.
pub fn has_quorum(voters: impl IntoIterator<Item = Voter>, quorum: usize) -> bool {
    let mut distinct = BTreeSet::new();
    voters.into_iter().any(|voter| {
        distinct.insert(voter);
        distinct.len() >= quorum
    })
}

/// The hardware on which a program's result may depend. Healthy agents of one class compute the same result.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Class<'a> {
    pub cpu: &'a str,
    /// `None` unless the task uses a GPU.
    pub gpu_model: Option<&'a str>,
}

/// One agent's result for a task.
#[derive(Clone, Copy, Debug)]
pub struct Vote<'a> {
    pub agent: AgentId,
    pub voter: Voter,
    pub class: Class<'a>,
    pub has_succeeded: bool,
    /// The digest of the output that is compared.
    pub product: Digest,
    /// Whether the task has failed by reaching its time limit.
    pub has_timed_out: bool,
    /// Whether this result may become the task's outcome only if another agent confirms it.
    pub needs_confirmation: bool,
}

impl Vote<'_> {
    fn agrees_with(&self, other: &Vote<'_>) -> bool {
        (self.has_succeeded, self.product) == (other.has_succeeded, other.product)
    }
}

/// Whether another agent could run a task, to confirm or contradict the results so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Prospect {
    /// A suitable agent is connected now.
    Available,
    /// No suitable agent is connected, but the job should wait for one, for example because a pool can start it.
    Expected,
    /// No suitable agent is connected. The job waits for one only if the result must not stand unconfirmed.
    Possible,
    None,
}

/// The decision about a task after comparing the results that agents have returned for it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    RunAgain,
    Confirmed {
        agreeing: Vec<AgentId>,
        outvoted: Vec<AgentId>,
    },
    /// The result of these agents becomes the task's outcome, although too few independent agents have confirmed it.
    Unconfirmed {
        agreeing: Vec<AgentId>,
    },
    /// None of the results can be trusted over the others, so the task fails.
    Undecided,
}

/// The consequences for an agent whose result other agents have outvoted. In every case, the agent gets no more of the
/// job's tasks, and the job's other tasks that it has computed run again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Penalty {
    /// No further consequences, because the majority relied on agents with other hardware, whose results may
    /// legitimately differ.
    Blameless,
    /// No consequences outside the job. The majority consists of failures, and those agents may only lack a library
    /// that this agent has.
    WithinJob,
    /// The agent gets only verified work in the project, and its other results of the same program are marked as
    /// untrustworthy.
    WithinProject,
}

/// The results that different agents have returned for one task, counted as votes to decide which result is right.
pub struct Poll<'a> {
    /// The groups of votes that agree, largest first. Groups of one size are in the order of their first votes.
    groups: Vec<Vec<Vote<'a>>>,
    quorum: usize,
    abstention_count: usize,
}

fn agents_of(group: &[Vote<'_>]) -> Vec<AgentId> {
    group.iter().map(|vote| vote.agent).collect()
}

impl<'a> Poll<'a> {
    /// Groups a task's results (`votes`, oldest first) by agreement. `quorum` is the number of independent voters that
    /// have to agree, and `abstention_count` is the number of agents that have tried the task without returning a
    /// result.
    pub fn new(votes: impl IntoIterator<Item = Vote<'a>>, quorum: usize, abstention_count: usize) -> Poll<'a> {
        let mut groups: Vec<Vec<Vote<'a>>> = Vec::new();
        for vote in votes {
            match groups.iter_mut().find(|group| group[0].agrees_with(&vote)) {
                Some(group) => group.push(vote),
                None => groups.push(alloc::vec![vote]),
            }
        }
        groups.sort_by_key(|group| Reverse(group.len()));
        Poll { groups, quorum, abstention_count }
    }

    /// Returns the votes, starting with those that have the most support.
    pub fn votes(&self) -> impl Iterator<Item = &Vote<'a>> {
        self.groups.iter().flatten()
    }

    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Returns whether the votes differ.
    pub fn is_split(&self) -> bool {
        self.groups.len() > 1
    }

    /// Returns whether some other result has more votes than the result of `vote`.
    pub fn is_outnumbered(&self, vote: &Vote<'_>) -> bool {
        !self.leading_groups().any(|group| group[0].agrees_with(vote))
    }

    /// Returns whether a vote from `voter` could help to confirm one of the results with the most votes. It could not
    /// if that voter already supports all of those results.
    pub fn would_count(&self, voter: Voter) -> bool {
        self.is_empty() || self.leading_groups().any(|group| group.iter().all(|vote| vote.voter != voter))
    }

    fn leading_groups(&self) -> impl Iterator<Item = &Vec<Vote<'a>>> {
        self.groups.iter().take_while(|group| group.len() == self.groups[0].len())
    }

    /// Decides whether one of the task's results stands, whether the task has to run again, or whether it fails as
    /// undecided.
    ///
    /// `can_spare` says whether the job can do without the given agents, which would be outvoted. `prospect` says
    /// whether another agent could run the task.
    pub fn verdict(&self, can_spare: impl FnOnce(&[AgentId]) -> bool, prospect: impl FnOnce() -> Prospect) -> Verdict {
        let Some(leading) = self.groups.first() else { return Verdict::RunAgain };
        let successes_outside = |group: &[Vote<'_>]| {
            let successes = self.votes().filter(|vote| vote.has_succeeded && !vote.agrees_with(&group[0]));
            Vec::from_iter(successes.map(|vote| vote.agent))
        };

        let is_quorum = |group: &&Vec<Vote<'_>>| has_quorum(group.iter().map(|vote| vote.voter), self.quorum);
        if let Some(winners) = self.groups.iter().find(is_quorum) {
            let outvoted = successes_outside(winners);
            let may_be_slower = winners.iter().all(|vote| vote.has_timed_out);
            if !outvoted.is_empty() && (may_be_slower || !can_spare(&outvoted)) {
                return Verdict::Undecided;
            }
            return Verdict::Confirmed { agreeing: agents_of(winners), outvoted };
        }

        let needs_confirmation = leading.iter().any(|vote| vote.needs_confirmation);
        let is_exhausted =
            self.votes().count() >= self.quorum + EXTRA_VOTES_MAX || self.abstention_count >= ABSTENTIONS_MAX;
        // A task waits for an agent that is not there yet only while its votes agree.
        let asks_again = !is_exhausted
            && match prospect() {
                Prospect::Available => true,
                Prospect::Expected => !self.is_split(),
                Prospect::Possible => !self.is_split() && needs_confirmation,
                Prospect::None => false,
            };
        if asks_again {
            return Verdict::RunAgain;
        }

        // The leading result stands unchecked, unless another one is as credible.
        let is_tied = self.leading_groups().count() > 1;
        let is_doubtful_success = leading[0].has_succeeded && (is_tied || needs_confirmation);
        if is_doubtful_success || !successes_outside(leading).is_empty() {
            return Verdict::Undecided;
        }
        Verdict::Unconfirmed { agreeing: agents_of(leading) }
    }

    /// Returns the consequences for the agent that cast `outvoted`, after the `agreeing` agents have confirmed a
    /// different result.
    pub fn penalty(&self, outvoted: &Vote<'_>, agreeing: &[AgentId]) -> Penalty {
        let winners = || self.votes().filter(|vote| agreeing.contains(&vote.agent));
        let alike = winners().filter(|vote| vote.class == outvoted.class);
        if !has_quorum(alike.map(|vote| vote.voter), self.quorum) {
            Penalty::Blameless
        } else if winners().any(|vote| vote.has_succeeded) {
            Penalty::WithinProject
        } else {
            Penalty::WithinJob
        }
    }
}
