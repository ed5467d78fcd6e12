//! All nodes have the same turns and the same state at the same position, also after restarts and snapshots.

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
                format!("n{node} folds another turn {} (entry {}) than others did", known.batches, batch.raft_index)
            }),
            Observation::Restored { node, head, known: Some(known), .. } => {
                ensure(head == known, || format!("n{node} restores another turn {} than others have", head.batches))
            }
            Observation::Roots { node, batches, own, reference } => ensure(own == reference, || {
                format!("after turn {batches} n{node} differs in: {}", differing(own, reference))
            }),
            Observation::Last { node, head, expected, own, reference } => {
                ensure(head == expected, || {
                    format!("n{node} ends with turn {}, others with {}", head.batches, expected.batches)
                })?;
                ensure(own == reference, || format!("at the end n{node} differs in: {}", differing(own, reference)))
            }
            _ => Ok(()),
        }
    }
}
