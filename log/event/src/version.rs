//! Release numbers, and versions of the cluster format that all nodes must share. The encodings of these types must
//! never change.

use alloc::format;
use alloc::string::String;
use core::fmt;
use serde::{Deserialize, Serialize};

/// The version of everything that the nodes of a cluster must agree on: events, how they are applied, the state, and
/// the hub's messages. It is also the version byte of a batch's frame.
pub const CLUSTER_FORMAT: u8 = 5;
/// The oldest cluster format whose events today's rules can apply.
const APPLIED_FORMAT_MIN: u8 = 4;
/// The release that this build belongs to.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// Returns whether a build with the cluster format `format` can convert a state of the earlier format `found`.
pub fn imports_format(format: u8, found: u8) -> bool {
    (1..format).contains(&found)
}

/// Returns whether a build with the cluster format `format` can apply the events of the earlier format `found` to that
/// format's state. It cannot derive their decisions again.
pub fn applies_format(format: u8, found: u8) -> bool {
    format == CLUSTER_FORMAT && (APPLIED_FORMAT_MIN..format).contains(&found)
}

/// A release number, without any pre-release suffix.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub struct Release {
    pub major: u16,
    pub minor: u16,
    pub patch: u16,
}

impl Release {
    /// The release of this build.
    pub const CURRENT: Release = Release {
        major: number(env!("CARGO_PKG_VERSION_MAJOR")),
        minor: number(env!("CARGO_PKG_VERSION_MINOR")),
        patch: number(env!("CARGO_PKG_VERSION_PATCH")),
    };
}

const fn number(digits: &str) -> u16 {
    match u16::from_str_radix(digits, 10) {
        Ok(number) => number,
        Err(_) => panic!("each part of the package version must fit in 16 bits"),
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

/// Identifies the build that wrote a batch or a snapshot, or that a peer runs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub struct Version {
    /// The build's [`CLUSTER_FORMAT`].
    pub format: u8,
    pub release: Release,
}

impl Version {
    /// The version of this build.
    pub const CURRENT: Version = Version::with_format(CLUSTER_FORMAT);

    /// Returns the version of a node that runs the cluster format `format`, which only tests and simulations vary. Each
    /// release has exactly one format, so the minor release number is shifted by the same amount as the format.
    pub const fn with_format(format: u8) -> Version {
        let minor = (Release::CURRENT.minor + format as u16).saturating_sub(CLUSTER_FORMAT as u16);
        Version { format, release: Release { minor, ..Release::CURRENT } }
    }

    /// Tells the operator of a node with this version what to do about a peer with another cluster format.
    pub fn advice(self, peer: Version) -> String {
        let outdated = if self < peer { "this node" } else { "the peer" };
        let release = self.max(peer).release;
        format!("this node runs {self}, but the peer runs {peer}; upgrade {outdated} to {release}")
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (cluster format {})", self.release, self.format)
    }
}
