//! All nodes have identical batches and state at each log position, including after restarts and snapshots.

use super::{Invariant, Observation, ensure};
use forge_event::{Digest, Part};

pub struct ReplicasAgree;

fn differing(own: &[Digest], reference: &[Digest]) -> String {
    let parts = Part::ALL.iter().zip(own.iter().zip(reference)).filter(|(_, (a, b))| a != b);
    parts.map(|(part, _)| part.name()).collect::<Vec<_>>().join(", ")
}

impl Invariant for ReplicasAgree {
    fn name(&self) -> &'static str {
        "replicas_agree"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Folded { node, batch, known: Some(known), .. } => ensure(batch.head == *known, || {
                format!("n{node} diverged from its peers at batch {} (entry {})", known.batches, batch.raft_index)
            }),
            Observation::Restored { node, head, known: Some(known), .. } => {
                ensure(head == known, || format!("n{node} restored a divergent snapshot at batch {}", head.batches))
            }
            Observation::Roots { node, batches, own, reference } => ensure(own == reference, || {
                format!("after batch {batches} n{node} differs in: {}", differing(own, reference))
            }),
            Observation::Last { node, head, expected, own, reference, .. } => {
                ensure(head == expected, || {
                    format!("n{node} ended at batch {}, its peers at {}", head.batches, expected.batches)
                })?;
                ensure(own == reference, || format!("at the end n{node} differs in: {}", differing(own, reference)))
            }
            _ => Ok(()),
        }
    }
}
