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

/// The entry of `env` that has the submitter's environment, and so keeps it private.
///
/// Its value is a list of `NAME=VALUE`, separated by NUL bytes, compressed with zlib and encoded as Base64.
pub const ENVIRONMENT: &str = "SUBMIT_ENVIRONMENT";

forge_spec::described! {
    /// Where a job runs in place, and for whom.
    #[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
    pub struct InPlace {
        /// The folder's absolute path, without links.
        folder: String = required(path()),
        /// Proves that an agent has the same folder. For `UID:INODE:OFFSET:TOKEN`, the file `.forge-disk-UID` in it has
        /// that inode, and that token at that offset.
        marker: String = required(marker()),
        /// The submitter's user ID.
        user: String = required(user()),
        /// The submitter's file mode creation mask.
        umask: u32 = required(Type::Integer(0..=0o777)),
        /// The submitter's interpreter, which Python calls use.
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

/// A random token that a client has appended to a file in its folder.
///
/// A copy of the folder from before the submission lacks the token, and in a later one, the file has another inode.
#[derive(Clone, Copy, Debug, Default)]
pub struct Marker {
    /// The client's Unix user. Each has a file, because several may submit from one folder.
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
