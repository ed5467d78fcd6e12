//! Short simulations. They share one test binary so that the single-threaded ones run in parallel.

mod churn;
mod corpus;
mod durability;
mod long_shards;
