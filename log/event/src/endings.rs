//! Every way in which an attempt can end without finishing its shard, and what follows from each.
//!
//! The rules look up [`RequeueReason::ending`], and the table in the manual's page on attempts is generated from it.

use crate::named;

/// Declares [`RequeueReason`] together with the [`Ending`] of each variant.
macro_rules! endings {
    ($(#[doc = $meaning:literal] $reason:ident = $name:tt: $blame:ident, $limit:ident, $payer:ident, $next:ident;)*) => {
        named! {
            /// How an attempt ended, if it did not finish its shard.
            pub enum RequeueReason {
                $(#[doc = $meaning] $reason = $name,)*
            }
        }

        impl RequeueReason {
            /// Returns this reason's row in the table of endings.
            pub const fn ending(self) -> Ending {
                match self {
                    $(RequeueReason::$reason => Ending {
                        meaning: $meaning.trim_ascii(),
                        blame: Blame::$blame,
                        limit: AttemptLimit::$limit,
                        payer: Payer::$payer,
                        next: NextAttempt::$next,
                    },)*
                }
            }
        }
    };
}

endings! {
    //                                         Blame    Limit        Payer     Next attempt
    /// The program failed or timed out.
    TaskFailed = "task_failed":                Program, Retries,     Client,   Elsewhere;
    /// The program ran out of memory, and its next attempt gets twice as much.
    OutOfMemory = "out_of_memory":             Program, Memory,      Client,   AtOnce;

    /// The agent could not start the program or compute the shard.
    Failed = "failed":                         Agent,   Attempts,    Provider, Elsewhere;
    /// The result failed validation.
    Rejected = "rejected":                     Agent,   Attempts,    Provider, Elsewhere;
    /// The agent stopped reporting on the attempt, or exceeded its timeout.
    Expired = "expired":                       Agent,   Attempts,    Provider, Elsewhere;
    /// The agent stopped the task early, but the task had already reached its limit on such preemptions.
    PreemptedTooOften = "preempted_too_often": Agent,   Attempts,    Provider, Elsewhere;
    /// The agent's disk was full.
    DiskFull = "disk_full":                    Agent,   Shortages,   Provider, Elsewhere;
    /// The agent did not sign a shard's result in time.
    Voided = "voided":                         Agent,   Unlimited,   Provider, AtOnceElsewhere;
    /// The result was discarded, because it came from a discredited agent or was merged with such an agent's results.
    Recalled = "recalled":                     Agent,   Unlimited,   Provider, AtOnce;

    /// A shard of a built-in kind exceeded its estimated memory or disk space, and gets twice as much.
    Underestimated = "underestimated":         Hub,     Unlimited,   Provider, AtOnce;
    /// A batch of Python calls failed as a whole, so each call is retried separately.
    Unbatched = "unbatched":                   Hub,     Unlimited,   Client,   AtOnce;
    /// Another attempt at the same shard finished first, or was still running when this attempt was preempted.
    Raced = "raced":                           Hub,     Unlimited,   Client,   Never;
    /// The agent was too busy to start the task, had to build its software first, or was leaving.
    HandedBack = "handed_back":                Hub,     HandBacks,   Nobody,   AfterBackoff;
    /// The task had not started, and an idle agent could start it sooner.
    Moved = "moved":                           Hub,     Moves,       Nobody,   AtOnce;

    /// The agent crashed during the attempt.
    Crashed = "crashed":                       Nobody,  Attempts,    Provider, Elsewhere;
    /// The agent disconnected and did not return in time.
    Revoked = "revoked":                       Nobody,  Unlimited,   Provider, AtOnce;
    /// The agent stopped the task because it was shutting down.
    Preempted = "preempted":                   Nobody,  Preemptions, Client,   AtOnce;
    /// The program saved its state, from which the next attempt resumes.
    Checkpointed = "checkpointed":             Nobody,  TimeLimit,   Client,   AtOnce;
    /// The project or the agent's owner no longer allows the task to run on this agent.
    Disallowed = "disallowed":                 Nobody,  Unlimited,   Client,   AtOnce;
    /// The job ran out of credits.
    Unfunded = "unfunded":                     Nobody,  Unlimited,   Client,   AtOnce;
    /// The task was cancelled, or its job ended.
    Cancelled = "cancelled":                   Nobody,  Unlimited,   Client,   Never;

    /// The program failed with no retry left, and runs again on another agent to test whether this agent is at fault.
    Probed = "probed":                         Program, Unlimited,   Client,   AtOnceElsewhere;
    /// The program succeeded in a verified job, and its result is kept for comparison with another agent's result.
    Compared = "compared":                     Nobody,  Unlimited,   Client,   AtOnceElsewhere;
    /// The attempt's files were refused while the project's blob quota was used up. The job waits for room.
    OverQuota = "over_quota":                  Nobody,  Unlimited,   Client,   AtOnce;

    /// The agent ran out of memory, processes or file descriptors.
    Shortage = "shortage":                     Agent,   Shortages,   Provider, Elsewhere;
    /// The agent ran short of a resource that its other shards were using, so it gets fewer shards for a while.
    HeldBack = "held_back":                    Hub,     Unlimited,   Nobody,   AtOnce;

    /// The hub stopped the task, so that another user or project could have their fair share of the cluster.
    PreemptedForShare = "preempted_for_share": Nobody,  Unlimited,   Client,   AtOnce;
}

/// The consequences of one way in which an attempt can end: who is blamed, which limit it counts against, who pays, and
/// when the shard runs again.
///
/// # Examples
/// ```
/// use forge_event::{AttemptLimit, Blame, RequeueReason};
///
/// let ending = RequeueReason::Expired.ending();
/// assert_eq!(ending.blame, Blame::Agent);
/// assert_eq!(ending.limit, AttemptLimit::Attempts);
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ending {
    /// One sentence that describes this ending to users, in the manual and in messages.
    pub meaning: &'static str,
    pub blame: Blame,
    pub limit: AttemptLimit,
    pub payer: Payer,
    pub next: NextAttempt,
}

named! {
    /// Who is held responsible for the end of an attempt.
    pub enum Blame {
        Program = "program",
        /// The agent is at fault. If that happens repeatedly, it is excluded from the job (if the job has tasks), or
        /// its trust level is lowered.
        Agent = "agent",
        /// The hub is at fault: its estimate of the shard's needs, or its choice of agent, did not work out.
        Hub = "hub",
        Nobody = "nobody",
    }
}

named! {
    /// The limit that an ended attempt counts against. Each shard has its own count for each limit.
    pub enum AttemptLimit {
        /// The job's `retries`.
        Retries = "retries",
        /// The job's `max_memory_bytes`.
        Memory = "max_memory_bytes",
        /// The task's time limit.
        TimeLimit = "time_limit",
        /// The job's `agent_retries`.
        Attempts = "agent_retries",
        Shortages = "shortages",
        Preemptions = "preemptions",
        HandBacks = "handbacks",
        Moves = "moves",
        Unlimited = "nothing",
    }
}

impl AttemptLimit {
    /// Returns how many ended attempts this limit allows. `None` if the number depends on the job's settings, or there
    /// is no limit.
    pub const fn fixed_count(self) -> Option<u16> {
        match self {
            // With their backoff, this many attempts take about five minutes, in which the machine may recover.
            AttemptLimit::Shortages => Some(16),
            AttemptLimit::Preemptions => Some(20),
            AttemptLimit::HandBacks => Some(32),
            // A task may be moved to another agent only a few times, because download estimates can be wrong, as when
            // the hub's own link is the bottleneck.
            AttemptLimit::Moves => Some(2),
            _ => None,
        }
    }
}

named! {
    /// Who bears the cost of the time that an attempt has run.
    pub enum Payer {
        /// The job is charged for that time, if its shards are tasks.
        Client = "client",
        /// The provider bears the cost: its agent has worked without pay.
        Provider = "provider",
        /// Nobody pays, because the attempt has not run.
        Nobody = "nobody",
    }
}

named! {
    /// When and where a shard is tried again, if its limit allows that.
    pub enum NextAttempt {
        AtOnce = "at once",
        AtOnceElsewhere = "at once, elsewhere",
        AfterBackoff = "after a backoff",
        Elsewhere = "after a backoff, elsewhere",
        Never = "never",
    }
}

impl NextAttempt {
    /// Returns whether the next attempt has to wait before it starts.
    pub fn has_backoff(self) -> bool {
        matches!(self, NextAttempt::AfterBackoff | NextAttempt::Elsewhere)
    }

    /// Returns whether the next attempt prefers another agent.
    pub fn avoids_agent(self) -> bool {
        matches!(self, NextAttempt::AtOnceElsewhere | NextAttempt::Elsewhere)
    }
}

impl RequeueReason {
    /// Returns whether users see the lease as an attempt. A lease that was taken back before it started does not count.
    pub fn is_attempt(self) -> bool {
        self.ending().payer != Payer::Nobody
    }

    /// Returns whether work was lost on the agent's side, which lowers that agent's rank and counts as a failed attempt.
    pub fn is_failure(self) -> bool {
        let ending = self.ending();
        ending.payer == Payer::Provider && ending.blame != Blame::Hub
    }

    /// Returns whether a task's attempt produced an accepted result, after which the task nevertheless runs again.
    pub fn follows_result(self) -> bool {
        use RequeueReason::*;
        matches!(
            self,
            TaskFailed
                | OutOfMemory
                | Unbatched
                | Preempted
                | Checkpointed
                | Probed
                | Compared
                | OverQuota
                | PreemptedForShare
        )
    }

    /// Returns whether the attempt's checkpoints (its saved partial results) remain valid, because it was interrupted
    /// rather than wrong.
    pub fn leaves_checkpoints(self) -> bool {
        matches!(self, RequeueReason::Expired | RequeueReason::Revoked | RequeueReason::Crashed)
    }
}
