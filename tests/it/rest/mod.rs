//! Tests of the REST API.

mod auth;
mod bad_inputs;
mod blobs;
mod bodies;
mod changes;
mod consistency;
mod dashboard;
mod failures;
mod idempotency;
mod isolation;
mod jobs;
mod ledger;
mod lists;
mod monitoring;
mod past;
mod shapes;
mod store;
mod streams;
mod trust_level;
mod unauthenticated;
