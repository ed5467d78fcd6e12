//! Every import starts from the state at the barrier, and has the same result on every node and after every restart.

use super::{Invariant, Observation, ensure};
use forge_event::{Digest, Head};

#[derive(Default)]
pub struct ImportsAgree {
    /// The head at the barrier, and the digests of importing the reference state, which has never been encoded.
    expected: Option<(Head, Vec<Digest>)>,
}

impl Invariant for ImportsAgree {
    fn name(&self) -> &'static str {
        "imports_agree"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match *observation {
            Observation::Committed { world, .. } => {
                let Some(barrier) = world.cluster.versions().barrier() else { return Ok(()) };
                let mut imported = world.clone();
                imported.import(barrier.format).map_err(|error| error.to_string())?;
                self.expected = Some((world.head, imported.roots()));
                Ok(())
            }
            Observation::Imported { node, world } => {
                let at_barrier = self.expected.as_ref().filter(|(head, _)| *head == world.head);
                let Some((_, roots)) = at_barrier else {
                    return Err(format!(
                        "n{node} imported the state at batch {}, which is no barrier",
                        world.head.batches
                    ));
                };
                ensure(world.clone().roots() == *roots, || format!("the import on n{node} differs from the reference"))
            }
            _ => Ok(()),
        }
    }
}
