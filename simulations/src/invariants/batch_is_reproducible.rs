//! Every turn can be reproduced from the log alone: its facts are valid, and its decisions can be derived again.

use super::{Invariant, Observation};
use forge_adapters::Registry;
use forge_log::CommittedBatch;
use forge_projections::World;

pub struct BatchIsReproducible;

impl Invariant for BatchIsReproducible {
    fn name(&self) -> &'static str {
        "batch_is_reproducible"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, rederived: Err(why), .. } = observation else { return Ok(()) };
        Err(format!("turn {}: {why}", batch.head.batches))
    }
}

/// Applies a turn's facts, and the decisions that `world` derives itself.
///
/// # Errors
/// The difference to the recorded turn. `world` cannot be used afterwards.
pub fn rederive(world: &mut World, batch: &CommittedBatch) -> Result<(), String> {
    let recorded = &batch.batch;
    if recorded.at < world.at {
        return Err("log time goes back".into());
    }
    let derived = world.derive_batch(recorded.at, recorded.salt, recorded.facts.clone(), &Registry);
    let derived = derived.map_err(|why| format!("a fact is not admitted: {why}"))?;
    if derived.decisions != recorded.decisions {
        let both = derived.decisions.iter().zip(&recorded.decisions);
        let same = both.take_while(|(a, b)| a == b).count();
        let show = |events: &[forge_event::Event]| events.get(same).map_or("nothing".into(), |e| format!("{e:?}"));
        return Err(format!(
            "decision {same} is {}, derived is {}",
            show(&recorded.decisions),
            show(&derived.decisions)
        ));
    }
    world.finish_batch(&derived);
    Ok(())
}
