//! Pauses a node between computing a job's result and recording it, which is too short a time to kill the node in.

use std::fmt::Debug;
use std::path::{Path, PathBuf};
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

/// Folder in a node's data folder. While it exists, the node pauses every reduction and writes a file with the reduction's
/// name to it. A paused node does not continue: kill it.
pub const PAUSED: &str = "paused";

/// Blocks the thread that logs the end of a reduction.
struct PauseLayer {
    paused: PathBuf,
}

/// The layer that pauses the node of this folder.
pub fn layer<S: Subscriber + for<'a> LookupSpan<'a>>(folder: &Path) -> impl Layer<S> {
    let target = Targets::new().with_target("forge_hub::planner::reduce", LevelFilter::DEBUG);
    PauseLayer { paused: folder.join(PAUSED) }.with_filter(target)
}

impl<S: Subscriber> Layer<S> for PauseLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut effect = Effect(None);
        event.record(&mut effect);
        let Some(effect) = effect.0.filter(|_| self.paused.exists()) else { return };
        std::fs::write(self.paused.join(effect), []).expect("the test's folder can be written");
        loop {
            std::thread::park();
        }
    }
}

/// The value of the field `effect`.
struct Effect(Option<String>);

impl Visit for Effect {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == "effect" {
            self.0 = Some(format!("{value:?}"));
        }
    }
}
