//! The steps of a random history, and how often each occurs.

use proptest::prelude::*;

/// One step of a random history. Job, agent and project numbers are indices, modulo the number that exist.
#[derive(Clone, Debug)]
pub enum Action {
    Submit {
        project: u8,
        shards: u8,
        priority: u8,
        wait: bool,
        attempts: Option<u8>,
        class: u8,
        deadline: Option<u16>,
    },
    Start(u8),
    Finish(u8),
    EffectFailed(u8),
    Join {
        agent: u8,
        cpus: u8,
        class: u8,
    },
    Lose(u8),
    Leave(u8),
    Drain(u8),
    Deliver {
        agent: u8,
        count_max: u8,
        byte: u8,
    },
    Repeat {
        agent: u8,
        job: u8,
        shard: u8,
        attempt: u8,
    },
    Sign {
        agent: u8,
        lag: u8,
    },
    Fail {
        agent: u8,
        count_max: u8,
    },
    Checkpoint {
        agent: u8,
        cells: u8,
        bad: bool,
    },
    Cancel(u8),
    Delete(u8),
    RetryFailed(u8),
    Consent(u8),
    Change {
        job: u8,
        what: u8,
        value: u8,
    },
    TrustLevel {
        agent: u8,
        to: u8,
    },
    Issue {
        project: u8,
        credits: u8,
    },
    NodeLost,
    Leader(u16),
    Price(u8),
    Quota {
        project: u8,
        shards: Option<u8>,
        credits: Option<u8>,
        credits_per_day: Option<u8>,
    },
    /// Requests `part`/255 of a provider's earnings, or confirms or rejects its pending request.
    Payout {
        provider: u8,
        part: u8,
    },
    Tick(u16),
    /// Replaces the leader with a snapshot of the follower.
    Failover,
}

pub fn actions() -> impl Strategy<Value = Action> {
    let n = any::<u8>;
    prop_oneof![
        4 => (n(), 1..24u8, n(), any::<bool>(), proptest::option::of(1..4u8), n(), proptest::option::of(any::<u16>()))
            .prop_map(|(project, shards, priority, wait, attempts, class, deadline)|
                Action::Submit { project, shards, priority: priority % 10, wait, attempts, class, deadline }),
        6 => n().prop_map(Action::Start),
        6 => n().prop_map(Action::Finish),
        1 => n().prop_map(Action::EffectFailed),
        4 => (n(), 1..4u8, n()).prop_map(|(agent, cpus, class)| Action::Join { agent, cpus, class }),
        2 => n().prop_map(Action::Lose),
        1 => n().prop_map(Action::Leave),
        1 => n().prop_map(Action::Drain),
        10 => (n(), 1..9u8, n()).prop_map(|(agent, count_max, byte)| Action::Deliver { agent, count_max, byte }),
        2 => (n(), n(), 0..8u8, 1..4u8).prop_map(|(agent, job, shard, attempt)| Action::Repeat { agent, job, shard, attempt }),
        8 => (n(), 0..3u8).prop_map(|(agent, lag)| Action::Sign { agent, lag }),
        2 => (n(), 1..4u8).prop_map(|(agent, count_max)| Action::Fail { agent, count_max }),
        4 => (n(), 0..20u8, any::<bool>()).prop_map(|(agent, cells, bad)| Action::Checkpoint { agent, cells, bad }),
        1 => n().prop_map(Action::Cancel),
        3 => n().prop_map(Action::Delete),
        3 => n().prop_map(Action::RetryFailed),
        1 => n().prop_map(Action::Consent),
        3 => (n(), n(), n()).prop_map(|(job, what, value)| Action::Change { job, what, value }),
        2 => (n(), n()).prop_map(|(project, credits)| Action::Issue { project, credits }),
        1 => Just(Action::NodeLost),
        1 => any::<u16>().prop_map(Action::Leader),
        1 => n().prop_map(Action::Price),
        2 => (n(), proptest::option::of(0..6u8), proptest::option::of(n()), proptest::option::of(n()))
            .prop_map(|(project, shards, credits, credits_per_day)|
                Action::Quota { project, shards, credits, credits_per_day }),
        3 => (n(), n()).prop_map(|(provider, part)| Action::Payout { provider, part }),
        6 => any::<u16>().prop_map(Action::Tick),
        1 => Just(Action::Failover),
        1 => (n(), n()).prop_map(|(agent, to)| Action::TrustLevel { agent, to }),
    ]
}
