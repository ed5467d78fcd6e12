//! An agent from enrolment to shutdown: its configuration, its requests to the hub, and the loop that runs its
//! sessions.

pub mod agent;
pub mod capabilities;
pub mod config;
mod connect_deadline;
pub mod dial;
pub mod dir_lock;
pub mod enrol;
pub mod fleet;
pub mod lifecycle;
mod local_host;
pub mod monitor;
pub mod preferred_hub;
pub mod replace_key;
pub mod status;
