//! Signed URLs. Any node can grant access to a blob, and every node can verify the grant.

use forge_event::{AgentId, Digest, KeyId, LeaseId, NodeId, ProjectId, Timestamp};
use forge_network::Signature;
use std::fmt;

/// The operation that a signed URL allows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Operation {
    /// Read a blob or a range of it.
    Get,
    /// Upload one blob.
    Put,
    /// Upload any output blobs of an attempt, up to `bytes` in total.
    Keep,
    /// Upload as with [`Operation::Keep`], and read the inputs of the attempt's task, but no other attempt's outputs.
    Task,
    /// Read any input file of the attempt's job.
    Inputs,
}

impl Operation {
    const ALL: [(Operation, &str); 5] = [
        (Operation::Get, "get"),
        (Operation::Put, "put"),
        (Operation::Keep, "keep"),
        (Operation::Task, "task"),
        (Operation::Inputs, "inputs"),
    ];

    /// Returns whether a request with this HTTP method is permitted.
    pub fn allows(self, method: &str) -> bool {
        match method {
            "GET" => matches!(self, Operation::Get | Operation::Task | Operation::Inputs),
            "PUT" => matches!(self, Operation::Put | Operation::Keep | Operation::Task),
            // HEAD reveals a blob's size or an upload's progress. Agents must not learn that another agent has uploaded
            // the same blob, because that would reveal a spot check.
            "HEAD" => self != Operation::Keep,
            _ => false,
        }
    }

    fn name(self) -> &'static str {
        Operation::ALL.iter().find(|(operation, _)| *operation == self).map_or("", |(_, name)| name)
    }
}

/// Whom a URL was issued to, which determines when it stops working.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Holder {
    /// A client. The URL is valid until `expires`, as measured by the timestamps in the log, and only while the API key
    /// is valid.
    Client { key: KeyId, expires: Timestamp },
    /// An agent. The URL is valid while the agent holds the lease.
    Agent { agent: AgentId, lease: LeaseId },
}

/// The access that a URL grants. Together with the digest in the path, this is what gets signed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Grant {
    pub operation: Operation,
    pub project: ProjectId,
    /// Size of the blob, or the maximum size for an attempt's uploads.
    pub bytes: u64,
    /// The inclusive byte range that may be read.
    pub range: Option<(u64, u64)>,
    pub holder: Holder,
    pub node: NodeId,
}

impl Grant {
    /// Returns the HTTP method that the URL is signed for: `GET` for a download, and `PUT` for the other operations.
    pub fn method(&self) -> &'static str {
        if self.operation.allows("PUT") { "PUT" } else { "GET" }
    }

    /// Returns the message to sign. It includes the digest unless the grant covers any blob.
    pub fn message(&self, digest: &Digest) -> Vec<u8> {
        let path = match self.operation {
            Operation::Keep | Operation::Task | Operation::Inputs => "*".to_string(),
            _ => digest.to_string(),
        };
        format!("forge blob url v1\n{} /v1/blobs/{path}\n{self}", self.method()).into_bytes()
    }

    /// Returns the query string, including the signature.
    pub fn query(&self, signature: &Signature) -> String {
        format!("{self}&sig={}", forge_event::digest::hex(signature.as_flattened()))
    }

    /// Parses a query string produced by [`Grant::query`]. Returns `None` for anything else.
    pub fn read(query: &str) -> Option<(Grant, Signature)> {
        let (signed, signature) = query.rsplit_once("&sig=")?;
        let fields: Vec<(&str, &str)> = signed.split('&').map(|pair| pair.split_once('=')).collect::<Option<_>>()?;
        let field = |name: &str| fields.iter().find(|(n, _)| *n == name).map(|(_, value)| *value);
        let range = match field("range") {
            Some(text) => {
                let (first, last) = text.split_once('-')?;
                Some((first.parse().ok()?, last.parse().ok()?))
            }
            None => None,
        };
        let operation = Operation::ALL.iter().find(|(_, name)| Some(*name) == field("op")).map(|(op, _)| *op)?;
        let holder = match field("lease") {
            Some(lease) => Holder::Agent { agent: field("agent")?.parse().ok()?, lease: lease.parse().ok()? },
            None => {
                Holder::Client { key: field("key")?.parse().ok()?, expires: Timestamp(field("expires")?.parse().ok()?) }
            }
        };
        let grant = Grant {
            operation,
            project: field("project")?.parse().ok()?,
            bytes: field("bytes")?.parse().ok()?,
            range,
            holder,
            node: field("node")?.parse().ok()?,
        };
        // The signature has two halves of 64 hex digits.
        let (r, s) = signature.split_at_checked(64)?;
        let signature = [forge_event::digest::unhex(r)?, forge_event::digest::unhex(s)?];
        // A grant has exactly one valid encoding, so a query in any other form has been tampered with.
        if grant.to_string() == signed { Some((grant, signature)) } else { None }
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "op={}&project={}&bytes={}", self.operation.name(), self.project, self.bytes)?;
        if let Some((first, last)) = self.range {
            write!(f, "&range={first}-{last}")?;
        }
        match self.holder {
            Holder::Client { key, expires } => write!(f, "&key={key}&expires={}", expires.0)?,
            Holder::Agent { agent, lease } => write!(f, "&agent={agent}&lease={lease}")?,
        }
        write!(f, "&node={}", self.node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant() -> Grant {
        Grant {
            operation: Operation::Get,
            project: ProjectId(4),
            bytes: 1024,
            range: Some((0, 99)),
            holder: Holder::Client { key: KeyId(5), expires: Timestamp(1_795_428_843_221) },
            node: NodeId(2),
        }
    }

    fn of_agent(agent: u64, attempt: u16) -> Grant {
        let lease = LeaseId { job: forge_event::JobId(7), shard: 3, attempt };
        Grant { holder: Holder::Agent { agent: AgentId(agent), lease }, ..grant() }
    }

    #[test]
    fn query_round_trips() {
        for holder in [grant().holder, of_agent(9, 1).holder] {
            for range in [None, Some((0, 99))] {
                let grant = Grant { holder, range, ..grant() };
                assert_eq!(Grant::read(&grant.query(&[[7; 32]; 2])), Some((grant, [[7; 32]; 2])));
            }
        }
    }

    #[test]
    fn non_canonical_queries_are_rejected() {
        let query = grant().query(&[[7; 32]; 2]);
        for other in [
            query.replace("bytes=1024", "bytes=01024"),
            query.replace("&node", "&more=1&node"),
            query.replacen("op=get&project=p4", "project=p4&op=get", 1),
            query.replace("range=0-99", "range=0-+99"),
            query.replace("&sig=", "&sig=0"),
        ] {
            assert_ne!(other, query);
            assert_eq!(Grant::read(&other), None, "{other}");
        }
    }

    #[test]
    fn every_field_is_signed() {
        let message = grant().message(&Digest([1; 32]));
        let others = [
            Grant { operation: Operation::Put, ..grant() },
            Grant { project: ProjectId(5), ..grant() },
            Grant { bytes: 1025, ..grant() },
            Grant { range: None, ..grant() },
            Grant { holder: Holder::Client { key: KeyId(6), expires: Timestamp(1_795_428_843_221) }, ..grant() },
            Grant { holder: Holder::Client { key: KeyId(5), expires: Timestamp(1) }, ..grant() },
            Grant { node: NodeId(1), ..grant() },
        ];
        for other in others {
            assert_ne!(other.message(&Digest([1; 32])), message);
        }
        assert_ne!(grant().message(&Digest([2; 32])), message);
        for other in [of_agent(8, 1), of_agent(9, 2)] {
            assert_ne!(other.message(&Digest([1; 32])), of_agent(9, 1).message(&Digest([1; 32])));
        }
    }
}
