//! Pauses a node between computing a job's result and recording it, a window too short to hit by timing alone.

use std::fmt::Debug;
use std::path::{Path, PathBuf};
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

/// A subdirectory of a node's data directory. While it exists, the node pauses every reduction and creates a file in it
/// named after the reduction. A paused reduction never resumes, so the test must kill the node.
pub const PAUSED: &str = "paused";

/// Blocks the thread that logs the end of a reduction.
struct PauseLayer {
    paused: PathBuf,
}

/// Returns the layer that pauses the node whose data directory is `dir`.
pub fn layer<S: Subscriber + for<'a> LookupSpan<'a>>(dir: &Path) -> impl Layer<S> {
    let target = Targets::new().with_target("forge_hub::planner::reduce", LevelFilter::DEBUG);
    PauseLayer { paused: dir.join(PAUSED) }.with_filter(target)
}

impl<S: Subscriber> Layer<S> for PauseLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut effect = Effect(None);
        event.record(&mut effect);
        let Effect(Some(effect)) = effect else { return };
        if !self.paused.exists() {
            return;
        }
        std::fs::write(self.paused.join(effect), []).expect("write the marker file");
        loop {
            std::thread::park();
        }
    }
}

/// Extracts an event's `effect` field.
struct Effect(Option<String>);

impl Visit for Effect {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == "effect" {
            self.0 = Some(format!("{value:?}"));
        }
    }
}
