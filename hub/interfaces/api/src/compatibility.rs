//! Which clients work with which hubs. Each side sends its version in the `Forge-Version` header.
//!
//! A hub serves clients whose cluster format differs from its own by at most one. An older client ignores new fields,
//! and reads a new value of an [open enum](forge_event::named) as `Unknown`. A newer client is served because it is the
//! one that starts an upgrade, but the hub may lack what it asks for.

use forge_event::{Release, Version};

/// The header of requests and responses that holds the sender's version, such as `0.5.0; format=5`.
pub const VERSION_HEADER: &str = "forge-version";

/// Returns the value of [`VERSION_HEADER`] for a version.
pub fn header(version: Version) -> String {
    format!("{}; format={}", version.release, version.format)
}

/// Parses the value of [`VERSION_HEADER`], ignoring unknown parameters.
pub fn parse_header(text: &str) -> Option<Version> {
    let mut parts = text.split(';').map(str::trim);
    let mut numbers = parts.next()?.splitn(3, '.');
    let mut number = || numbers.next()?.parse::<u16>().ok();
    let release = Release { major: number()?, minor: number()?, patch: number()? };
    let format = parts.find_map(|part| part.strip_prefix("format="))?.parse().ok()?;
    Some(Version { format, release })
}

/// Returns whether a hub accepts requests from a client of this version: their cluster formats differ by at most one.
pub fn is_served(client: Version, hub: Version) -> bool {
    client.format.abs_diff(hub.format) <= 1
}

/// Returns the message for a client whose version differs from the hub's. It names both versions, and says how to make
/// them match.
pub fn advice(client: Version, hub: Version) -> String {
    let alternative = if client > hub { ", or upgrade the hub" } else { "" };
    let release = hub.release;
    format!("the client is {client}, but the hub is {hub}; install release {release} of the client{alternative}")
}
