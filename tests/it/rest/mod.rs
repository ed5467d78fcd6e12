//! Tests of the REST API.

mod admin;
mod agent_urls;
mod auth;
mod bad_inputs;
mod blob_quota;
mod blobs;
mod bodies;
mod consistency;
mod dashboard;
mod failures;
mod files;
mod idempotency;
mod isolation;
mod job_updates;
mod jobs;
mod ledger;
mod limits;
mod lists;
mod monitoring;
mod point_in_time;
mod response_fields;
mod retirement;
mod store;
mod streams;
mod trust_level;
mod work_memory;
