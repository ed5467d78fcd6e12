//! The client for the REST API.
#![doc = include_str!("../README.md")]

mod blobs;
mod body;
mod client;
mod config;
mod download;
mod error;
mod events;
mod failed_attempts;
mod link;
mod outage;
mod request;
mod resources;
#[cfg(test)]
mod tests;
mod transfer;
mod upload;

pub use blobs::{BlobStat, hash_file, partial_path};
pub use body::{Body, parse_json};
pub use client::Client;
pub use config::{Config, Notice, Observer, Timeouts};
pub use download::{Caches, Sink, WHOLE};
pub use error::{Error, Result, cause_of};
pub use events::{EventStream, Frame};
pub use failed_attempts::{FailedAttempts, Misconfiguration};
pub use link::SMALL_BYTES_MAX;
pub use outage::RetryPolicy;
pub use request::{Request, Response, encode, path};
pub use transfer::ByteStream;
pub use upload::{Keep, Upload, UploadOptions};
