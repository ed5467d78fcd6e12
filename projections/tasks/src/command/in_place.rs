//! Tasks that run in their submitter's own folder, on a disk that the agent shares.

use super::fields::formatted;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::UserFolder;
use forge_event::UserId;
use forge_spec::fields::Type;
use serde::{Deserialize, Serialize};
use serde_json::json;

/// The name of the entry of `env` that carries all of the submitter's environment variables, for a job that runs in the
/// submitter's own folder. As a value of `env`, they are kept out of the log.
///
/// Its value is a list of `NAME=VALUE`, separated by NUL bytes, compressed with zlib and encoded as Base64.
pub const ENVIRONMENT: &str = "SUBMIT_ENVIRONMENT";

forge_spec::described! {
    /// The folder and the user of a job that runs in place, which means directly in the submitter's own folder.
    #[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
    pub struct InPlace {
        /// The absolute path of the folder in which the tasks run, without symbolic links.
        folder: String = required(path()),
        /// Lets an agent check that it sees the same folder as the submitter. The form is `UID:INODE:OFFSET:TOKEN`: the
        /// file `.forge-disk-UID` in the folder must have that inode number, and must contain that token at that
        /// offset.
        marker: String = required(marker()),
        /// The submitter's user ID.
        user: String = required(user()),
        /// The submitter's file mode creation mask.
        umask: u32 = required(Type::Integer(0..=0o777)),
        /// The path of the submitter's Python interpreter, with which Python calls are run.
        python: Option<String> = optional(path()),
    }
}

fn path() -> Type {
    let accepts = |text: &str| text.starts_with('/') && text.len() <= 4096 && !text.contains(char::is_control);
    formatted("an absolute path", "/users/ada/study", json!({"pattern": "^/", "maxLength": 4096}), accepts)
}

fn marker() -> Type {
    let keywords = json!({"pattern": "^([0-9]+:){3}[0-9a-f]{32}$"});
    let example = "1000:8127:0:5f0c2a7e9b1d4c6380f7e2a19d3b5c48";
    formatted("`UID:INODE:OFFSET:TOKEN`", example, keywords, |text| Marker::parse(text).is_some())
}

fn user() -> Type {
    formatted("a user's ID", "u9", json!({"pattern": "^u[0-9]+$"}), |text| text.parse::<UserId>().is_ok())
}

impl InPlace {
    /// Returns the folder and its user.
    pub fn place(&self) -> UserFolder {
        UserFolder { user: self.user.parse().expect("the spec has been validated"), path: self.folder.clone() }
    }
}

/// A random token that the client has appended to a file in the job's folder. An agent looks for it to check that it
/// sees that very folder, and not a copy.
///
/// A copy of the folder from before the submission lacks the token, and in a later copy, the file has another inode.
#[derive(Clone, Copy, Debug, Default)]
pub struct Marker {
    /// The client's Unix user ID. Each user has a separate marker file, because several may submit jobs from one
    /// folder.
    pub uid: u32,
    pub inode: u64,
    pub offset: u64,
    pub token: u128,
}

impl Marker {
    /// Reads what [`Marker::encode`] returns.
    pub fn parse(text: &str) -> Option<Marker> {
        let mut parts = text.splitn(4, ':');
        Some(Marker {
            uid: parts.next()?.parse().ok()?,
            inode: parts.next()?.parse().ok()?,
            offset: parts.next()?.parse().ok()?,
            token: u128::from_str_radix(parts.next()?, 16).ok()?,
        })
    }

    /// Returns the value of [`InPlace::marker`].
    pub fn encode(self) -> String {
        format!("{}:{}:{}:{:032x}", self.uid, self.inode, self.offset, self.token)
    }

    /// Returns the name of the file that has the token.
    pub fn file_name(self) -> String {
        format!(".forge-disk-{}", self.uid)
    }

    /// Returns the token as the file has it.
    pub fn line(self) -> String {
        format!("{:032x}\n", self.token)
    }
}
