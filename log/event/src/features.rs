//! What an agent's build can run, and what a job needs of it.

use alloc::format;
use alloc::string::String;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A set of capabilities that an agent's build has, or that a job needs. Each is a version of a job kind, such as
/// `command/9`, or a task option, such as `command.network`.
///
/// The names are kept in one string, separated by spaces, because the scheduler copies and compares whole sets often.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, Debug, Default)]
#[serde(transparent)]
pub struct Features(String);

impl Features {
    /// Maximum size of the names that an agent advertises.
    pub const BYTES_MAX: usize = 4096;
    /// The feature that a verified task needs. Such a task runs on several agents, which all have to run it under the
    /// same conditions so that their results can be compared.
    pub const VERIFY: &str = "verify";
    /// The feature that an agent advertises if it accepts only tasks that are verified by other agents. No job requires
    /// it.
    pub const VERIFY_ONLY: &str = "verify-only";
    /// The feature that an agent advertises if it can stop a single task when the hub tells it to. No job requires it.
    pub const PREEMPT: &str = "preempt";

    /// Returns the feature name for a version of a job kind, such as `command/9`.
    pub fn adapter(kind: &str, version: u16) -> String {
        format!("{kind}/{version}")
    }

    /// Returns the names in the order in which they were added.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.split_ascii_whitespace()
    }

    /// Returns whether the set has this name.
    pub fn contains(&self, name: &str) -> bool {
        self.iter().any(|known| known == name)
    }

    /// Returns the first of these features that is not `offered`.
    pub fn first_missing_from(&self, offered: &Features) -> Option<&str> {
        self.iter().find(|name| !offered.contains(name))
    }

    /// Returns whether the names are printable and within [`Features::BYTES_MAX`].
    pub fn is_valid(&self) -> bool {
        self.0.len() <= Features::BYTES_MAX && self.0.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic())
    }
}

impl<S: AsRef<str>> Extend<S> for Features {
    fn extend<I: IntoIterator<Item = S>>(&mut self, names: I) {
        for name in names {
            if self.contains(name.as_ref()) {
                continue;
            }
            if !self.0.is_empty() {
                self.0.push(' ');
            }
            self.0.push_str(name.as_ref());
        }
    }
}

impl<S: AsRef<str>> FromIterator<S> for Features {
    fn from_iter<I: IntoIterator<Item = S>>(names: I) -> Features {
        let mut features = Features::default();
        features.extend(names);
        features
    }
}
