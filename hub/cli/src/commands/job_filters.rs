//! Which jobs a command is about.

use super::submit;
use crate::client::encode;
use crate::fail::Failure;
use crate::moment::time;
use clap::Args;
use forge_api::overview::WAITING;
use forge_event::Timestamp;

#[derive(Args, Default)]
pub struct Filters {
    /// Beginning of the name
    #[arg(long, value_name = "PREFIX")]
    name: Option<String>,
    /// Label as key=value; repeatable: all of them
    #[arg(long = "label", value_name = "K=V")]
    labels: Vec<String>,
    #[arg(long)]
    kind: Option<String>,
    /// States, separated by commas, e.g. running,queued; also waiting and done, as in the dashboard
    #[arg(long)]
    state: Option<String>,
    /// Submitted since then: a time, a day or so long ago, e.g. 2h
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Option<Timestamp>,
    /// Submitted before then
    #[arg(long, value_name = "TIME", value_parser = time)]
    until: Option<Timestamp>,
    /// An id, a label such as team=ocean, a parameter's value such as european, or a part of the name, the kind or a label
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
}

impl Filters {
    /// The query parameters of the REST API.
    pub fn parameters(&self) -> Result<Vec<(String, Option<String>)>, Failure> {
        let labels = submit::labels(&self.labels)?;
        let labels = labels
            .into_iter()
            .map(|(name, value)| (format!("label.{}", encode(&name)), value.as_str().map(String::from)));
        let others = [
            ("name_prefix", self.name.clone()),
            ("kind", self.kind.clone()),
            ("state", self.state.as_deref().map(states)),
            ("created_after", self.since.map(|since| since.to_string())),
            ("created_before", self.until.map(|until| until.to_string())),
            ("search", self.search.clone()),
        ];
        let others = others.into_iter().map(|(name, value)| (name.to_owned(), value));
        Ok(others.chain(labels).filter(|(_, value)| value.is_some()).collect())
    }
}

/// States as the REST API names them.
fn states(given: &str) -> String {
    let named = given.split(',').map(|state| match state {
        "waiting" => WAITING,
        "done" => "succeeded",
        other => other,
    });
    named.collect::<Vec<_>>().join(",")
}
