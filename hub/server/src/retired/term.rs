//! The terms under which a retired job is indexed.

use forge_api::group::GroupId;
use forge_event::{Digest, KeyId};
use forge_projections::jobs::Job;
use std::collections::BTreeSet;

/// The hash of something that jobs can have in common, such as a name. It is stored, so it must not change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Term(pub(super) [u8; 16]);

impl Term {
    /// The term that every job has.
    pub const ANY: Term = Term([0; 16]);

    /// Returns all terms of a job.
    pub fn of(job: &Job) -> BTreeSet<Term> {
        let mut terms = BTreeSet::from([Term::ANY]);
        terms.extend(job.submitted.name.as_deref().map(Term::name));
        terms.extend(job.by.key.map(Term::key));
        terms.extend(GroupId::of(&job.submitted).map(Term::group));
        terms.extend(job.submitted.labels.iter().map(|(name, value)| Term::label(name, value)));
        terms
    }

    /// Returns the term of the jobs with this name.
    pub fn name(name: &str) -> Term {
        Term::from_text(&format!("name {name}"))
    }

    /// Returns the term of the jobs that this API key has submitted.
    pub fn key(key: KeyId) -> Term {
        Term::from_text(&format!("key {key}"))
    }

    /// Returns the term of a group's jobs.
    pub fn group(group: GroupId) -> Term {
        Term::from_text(&format!("group {group}"))
    }

    /// Returns the term of the jobs with this label.
    pub fn label(name: &str, value: &str) -> Term {
        Term::from_text(&format!("label {} {name} {value}", name.len()))
    }

    fn from_text(text: &str) -> Term {
        Term(*Digest::of(text.as_bytes()).0.first_chunk().expect("a digest has 32 bytes"))
    }
}
