//! The search terms under which a finished job is indexed on disk: its name, its API key, its group and its labels.

use forge_api::group::GroupId;
use forge_event::{Digest, KeyId};
use forge_projections::jobs::Job;
use std::collections::BTreeSet;

/// A search term in the index of finished jobs: the hash of something that jobs can have in common, such as a name or a
/// label. It is stored, so the hashing must not change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Term(pub(super) [u8; 16]);

impl Term {
    /// The search term under which every job is indexed, for queries without a name, key, group or label.
    pub const ANY: Term = Term([0; 16]);

    /// Returns all search terms under which a job is indexed.
    pub fn of(job: &Job) -> BTreeSet<Term> {
        let mut terms = BTreeSet::from([Term::ANY]);
        terms.extend(job.submitted.name.as_deref().map(Term::name));
        terms.extend(job.by.key.map(Term::key));
        terms.extend(GroupId::of(&job.submitted).map(Term::group));
        terms.extend(job.submitted.labels.iter().map(|(name, value)| Term::label(name, value)));
        terms
    }

    /// Returns the search term under which the jobs with this name are indexed.
    pub fn name(name: &str) -> Term {
        Term::from_text(&format!("name {name}"))
    }

    /// Returns the search term under which the jobs that this API key has submitted are indexed.
    pub fn key(key: KeyId) -> Term {
        Term::from_text(&format!("key {key}"))
    }

    /// Returns the search term under which a group's jobs are indexed.
    pub fn group(group: GroupId) -> Term {
        Term::from_text(&format!("group {group}"))
    }

    /// Returns the search term under which the jobs with this label are indexed.
    pub fn label(name: &str, value: &str) -> Term {
        Term::from_text(&format!("label {} {name} {value}", name.len()))
    }

    fn from_text(text: &str) -> Term {
        Term(*Digest::of(text.as_bytes()).0.first_chunk().expect("a digest has 32 bytes"))
    }
}
