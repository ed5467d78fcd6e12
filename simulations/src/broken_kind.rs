//! A bug that can be switched on: the rules panic whenever they need the adapter of one kind. The hub's tests share it.

use forge_adapters::Registry;
use forge_projections::adapter::{Adapter, Adapters};
use std::sync::atomic::{AtomicBool, Ordering};

/// The built-in adapters, with a bug for jobs of [`BrokenKind::KIND`].
pub struct BrokenKind {
    is_broken: AtomicBool,
}

impl BrokenKind {
    pub const KIND: &str = "monte_carlo";
    pub const MESSAGE: &str = "injected panic";

    /// Returns adapters that work for now. They are never freed, because a sequencer borrows them for good.
    pub fn leak() -> &'static BrokenKind {
        Box::leak(Box::new(BrokenKind { is_broken: AtomicBool::new(false) }))
    }

    pub fn set_broken(&self, is_broken: bool) {
        self.is_broken.store(is_broken, Ordering::Relaxed);
    }
}

impl Adapters for BrokenKind {
    fn newest(&self, kind: &str) -> Option<&dyn Adapter> {
        if kind == Self::KIND && self.is_broken.load(Ordering::Relaxed) {
            // Unlike `panic!`, this prints nothing.
            std::panic::resume_unwind(Box::new(Self::MESSAGE));
        }
        Registry.newest(kind)
    }

    fn kinds(&self) -> Vec<&'static str> {
        Registry.kinds()
    }
}
