//! Rules that built-in kinds and jobs of tasks both need, such as failing a job, finding the agents that could run a
//! shard, and paying for a result. Nothing here calls the rules in `builtin`, `tasks` or `lifecycle`.

pub mod access;
pub mod agents;
pub mod blobs;
pub mod candidates;
pub mod decider;
pub mod funding;
pub mod gpus;
pub mod history;
pub mod inquiry;
pub mod jobs;
pub mod leases;
pub mod payments;
pub mod recall;
pub mod results;
pub mod retries;
pub mod served_keys;
pub mod trust;
pub mod unmet_requirement;
