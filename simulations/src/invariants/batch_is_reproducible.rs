//! Every batch is reproducible from the log alone: its facts are valid and its decisions can be re-derived.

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
        let Observation::Committed { batch, rederived: Err(reason), .. } = observation else { return Ok(()) };
        Err(format!("batch {}: {reason}", batch.head.batches))
    }
}

/// Applies a batch's facts to `world` and re-derives its decisions.
///
/// # Errors
/// Describes how the result differs from the recorded batch. `world` is unusable afterwards.
pub fn rederive(world: &mut World, batch: &CommittedBatch) -> Result<(), String> {
    let recorded = &batch.batch;
    if recorded.elapsed < world.elapsed() {
        return Err("log time went backwards".into());
    }
    let derived = world.derive_batch(recorded.clocks(), recorded.salt, recorded.facts.clone(), &Registry);
    let derived = derived.map_err(|reason| format!("fact rejected: {reason}"))?;
    if derived.decisions != recorded.decisions {
        let both = derived.decisions.iter().zip(&recorded.decisions);
        let same = both.take_while(|(a, b)| a == b).count();
        let show = |events: &[forge_event::Event]| events.get(same).map_or("nothing".into(), |e| format!("{e:?}"));
        return Err(format!(
            "decision {same} was recorded as {} but re-derived as {}",
            show(&recorded.decisions),
            show(&derived.decisions)
        ));
    }
    world.finish_batch(&derived);
    Ok(())
}
