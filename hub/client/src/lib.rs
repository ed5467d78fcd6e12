//! The client for the REST API.
#![doc = include_str!("../README.md")]

mod blobs;
mod body;
mod client;
mod config;
mod error;
mod events;
mod failed_attempts;
mod request;
mod resources;
#[cfg(test)]
mod tests;
mod transfer;

pub use blobs::{BlobStat, Keep, hash_file, partial_path};
pub use body::{Body, parse_json};
pub use client::Client;
pub use config::{Config, Notice, Observer, Timeouts};
pub use error::{Error, Result, cause_of};
pub use events::{EventStream, Frame};
pub use failed_attempts::{FailedAttempts, Misconfiguration};
pub use request::{Request, Response, encode, path};
pub use transfer::ByteStream;
