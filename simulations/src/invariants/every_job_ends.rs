//! Once the faults are over, every request gets a response, every job finishes and all nodes converge.

use super::{Invariant, Observation};
use forge_projections::explain::{Audience, Explainer};

pub struct EveryJobEnds;

impl Invariant for EveryJobEnds {
    fn name(&self) -> &'static str {
        "every_job_ends"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Stuck { what } => Err(what.clone()),
            Observation::End { world } => {
                let open = world.jobs.iter().filter(|(_, job)| job.ended.is_none());
                let why = |id| Explainer(world).job(id, Audience::Client).map(|why| why.headline).unwrap_or_default();
                let open: Vec<String> = open.map(|(id, _)| format!("{id} ({})", why(id))).take(5).collect();
                if open.is_empty() { Ok(()) } else { Err(format!("unfinished jobs: {}", open.join(", "))) }
            }
            _ => Ok(()),
        }
    }
}
