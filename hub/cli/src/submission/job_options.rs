//! The options that every job has, which `forge submit` and `forge run` share.

use crate::terminal::fail::Failure;
use clap::Args;
use forge_api::submit::{JobRequest, LimitsRequest, RequirementsRequest};
use std::collections::BTreeMap;

#[derive(Args)]
pub struct JobOptions {
    /// Job name
    #[arg(long)]
    name: Option<String>,
    /// Add a label (repeatable)
    #[arg(long = "label", value_name = "K=V")]
    labels: Vec<String>,
    /// Priority from 0 to 9; each level doubles the job's share of its project's agents [default: 5]
    #[arg(long, value_name = "N")]
    priority: Option<u8>,
    /// Spending limit in credits; completed work is still charged
    #[arg(long, value_name = "CREDITS")]
    max_credits: Option<String>,
    /// Deadline relative to submission, e.g. 300s
    #[arg(long, value_name = "DURATION")]
    deadline: Option<String>,
    /// Maximum attempts per shard or task when agents fail, from 1 to 100 [default: 5]
    #[arg(long, value_name = "N")]
    max_attempts: Option<u16>,
    /// Restrict to agents in this region, e.g. eu; if repeated, any of the regions matches
    #[arg(long = "region", value_name = "REGION")]
    regions: Vec<String>,
    /// Require this software on agents, e.g. ffmpeg-5.1; if repeated, all are required
    #[arg(long, value_name = "NAME")]
    software: Vec<String>,
    /// Wait for credits and matching agents instead of failing
    #[arg(long)]
    allow_wait: bool,
}

impl JobOptions {
    /// Returns a request with these options and `resources`, but with neither a kind nor a spec.
    pub fn request(&self, resources: RequirementsRequest) -> Result<JobRequest, Failure> {
        let (regions, software) = (Some(self.regions.clone()), Some(self.software.clone()));
        Ok(JobRequest {
            name: self.name.clone(),
            requirements: Some(RequirementsRequest { regions, software, ..resources }),
            limits: Some(LimitsRequest {
                max_credits: self.max_credits.clone(),
                deadline: self.deadline.clone(),
                max_attempts: self.max_attempts,
            }),
            priority: self.priority,
            labels: Some(labels(&self.labels)?),
            allow_wait: self.allow_wait.then_some(true),
            ..JobRequest::default()
        })
    }
}

pub fn labels(pairs: &[String]) -> Result<BTreeMap<String, String>, Failure> {
    let read = |pair: &String| match pair.split_once('=') {
        Some((name, value)) => Ok((name.to_string(), value.to_string())),
        None => Err(Failure::usage(format!("invalid label `{pair}`; expected KEY=VALUE"))),
    };
    pairs.iter().map(read).collect()
}
