//! Filter options shared by `forge jobs`, `forge cancel` and `forge job wait`.

use crate::arguments::time::time;
use crate::session::ids;
use crate::terminal::fail::Failure;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use forge_client::{encode, path};
use forge_event::Timestamp;
use std::collections::BTreeMap;

#[derive(Args, Clone, Default, PartialEq)]
pub struct Filters {
    /// Filter by name, or by its start as in 'align-*'
    #[arg(long)]
    name: Option<String>,
    /// Filter by owner: a name, `self`, or `*` for everybody [default: `*`, but `self` to cancel or wait]
    #[arg(long, value_name = "NAME")]
    owner: Option<String>,
    /// Filter by label; if repeated, all labels must match
    #[arg(long = "label", value_name = "K=V")]
    labels: Vec<String>,
    /// Only the jobs of this group, by its ID or name, including those that were retried
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    group: Option<String>,
    /// Filter by part of the command line, or of the Python function's name
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true, value_parser = NonEmptyStringValueParser::new())]
    command: Option<String>,
    /// Filter by part of the path of an input file or a declared output
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    file: Option<String>,
    /// Filter by job kind
    #[arg(long)]
    kind: Option<String>,
    /// Filter by state (comma-separated), e.g. running,queued
    #[arg(long)]
    state: Option<String>,
    /// Only jobs whose results have been recalled, because an agent that computed them was found wrong
    #[arg(long)]
    recalled: bool,
    /// Only jobs submitted since this timestamp, date or duration, e.g. 2h
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Option<Timestamp>,
    /// Only jobs submitted before this timestamp, date or duration
    #[arg(long, value_name = "TIME", value_parser = time)]
    until: Option<Timestamp>,
    /// Search by job ID, label (team=ocean), parameter value (european), or part of a name, kind, label, owner,
    /// command or file name
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
}

impl Filters {
    /// Returns whether the filters search for particular jobs. A list then shows each matching job, instead of one row
    /// for its group, whose state may differ from that of the matching jobs.
    pub fn is_search(&self) -> bool {
        [&self.name, &self.group, &self.command, &self.file, &self.search, &self.state].into_iter().any(Option::is_some)
            || !self.labels.is_empty()
            || self.recalled
    }

    /// Returns the value of `--group` if it is a name that is looked up only among the caller's own groups, which is
    /// the case unless `--owner` names a user.
    pub fn own_group_name(&self) -> Option<&str> {
        let names_owner = self.owner.as_ref().is_some_and(|owner| owner != "*");
        self.group.as_deref().filter(|group| !names_owner && !ids::is_group(group))
    }

    /// Selects these comma-separated states, unless others were given.
    pub fn or_in_states(self, states: String) -> Filters {
        Filters { state: self.state.or(Some(states)), ..self }
    }

    /// Selects the caller's own jobs, unless an owner or a group was given.
    pub fn or_own(mut self) -> Filters {
        if self.owner.is_none() && self.group.is_none() {
            self.owner = Some("self".into());
        }
        self
    }

    /// Appends the filters to the query of `base`.
    pub fn apply(&self, base: &str) -> Result<String, Failure> {
        let mut labels = BTreeMap::new();
        for pair in &self.labels {
            let invalid = || Failure::usage(format!("invalid label `{pair}`; expected KEY=VALUE"));
            let (name, value) = pair.split_once('=').ok_or_else(invalid)?;
            labels.insert(name.to_owned(), value.to_owned());
        }
        let labels = labels.into_iter().map(|(name, value)| (format!("label.{}", encode(&name)), Some(value)));
        let fixed_parameters = [
            ("name", self.name.clone().filter(|name| !name.ends_with('*'))),
            ("name_prefix", self.name.as_ref().and_then(|name| name.strip_suffix('*')).map(String::from)),
            ("owner", self.owner.clone().filter(|owner| owner != "*")),
            ("command", self.command.clone()),
            ("file", self.file.clone()),
            ("group", self.group.clone()),
            ("kind", self.kind.clone()),
            ("state", self.state.clone()),
            ("recalled", self.recalled.then(|| "true".into())),
            ("created_after", self.since.map(|since| since.to_string())),
            ("created_before", self.until.map(|until| until.to_string())),
            ("search", self.search.clone()),
        ];
        let fixed_parameters = fixed_parameters.into_iter().map(|(name, value)| (name.to_owned(), value));
        Ok(path(base, &fixed_parameters.chain(labels).collect::<Vec<_>>()))
    }
}
