//! A Monte Carlo executor that counts the cells it computes, and stalls partway through its first run.

use forge_agent::Executor;
use forge_agent::attempt::AgentHost;
use forge_kernels::host::{Host, Stop};
use forge_projections::adapter::{Adapters, Blobs};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The counting executor, which all agents of a test share.
#[derive(Clone)]
pub struct Counted(Arc<Shared>);

struct Shared {
    /// Number of cells in the shard.
    cells: u64,
    /// The first run stalls at about this cell.
    halt: u64,
    halted: AtomicBool,
    run: AtomicU64,
    /// Last checkpoint of the first run.
    last: Mutex<Option<u64>>,
}

impl Counted {
    pub const INTERVAL: Duration = Duration::from_millis(5);

    pub fn of(cells: u64, halt: u64) -> Counted {
        let (halted, run, last) = Default::default();
        Counted(Arc::new(Shared { cells, halt, halted, run, last }))
    }

    /// Cells computed so far, including recomputed ones.
    pub fn run(&self) -> u64 {
        self.0.run.load(Ordering::SeqCst)
    }

    /// The cell count of the first run's last checkpoint, or `None` until that run stalls.
    pub fn last(&self) -> Option<u64> {
        let last = *self.0.last.lock().expect("the lock is not poisoned");
        if self.0.halted.load(Ordering::SeqCst) { last } else { None }
    }
}

impl Executor for Counted {
    fn kind(&self) -> &str {
        "monte_carlo"
    }

    fn version(&self) -> u16 {
        forge_adapters::Registry.newest(self.kind()).expect("a built-in kind").version()
    }

    fn run(&self, payload: &[u8], agent: &mut dyn AgentHost) -> Result<Vec<u8>, Stop> {
        let is_first = self.run() == 0;
        let mut host = Counting { agent, shared: &self.0, is_first, done: 0 };
        forge_kernels::monte_carlo::run(payload, &mut host)
    }
}

struct Counting<'a> {
    agent: &'a mut dyn AgentHost,
    shared: &'a Shared,
    is_first: bool,
    done: u64,
}

impl Host for Counting<'_> {
    fn progress(&mut self, cells_done: u64, cells: u64) -> Result<(), Stop> {
        let before = std::mem::replace(&mut self.done, cells_done);
        self.shared.run.fetch_add(cells_done - before, Ordering::SeqCst);
        // Slow the shard down, because only long-running shards take checkpoints.
        let pauses = |cells: u64| cells / (self.shared.cells / 32);
        if pauses(cells_done) > pauses(before) {
            std::thread::sleep(Counted::INTERVAL);
        }
        while self.is_first && cells_done >= self.shared.halt && self.agent.progress(cells_done, cells).is_ok() {
            self.shared.halted.store(true, Ordering::SeqCst);
            std::thread::sleep(Counted::INTERVAL);
        }
        self.agent.progress(cells_done, cells)
    }

    fn blobs(&self) -> &dyn Blobs {
        self.agent.blobs()
    }

    fn wants_checkpoint(&mut self, cells_done: u64, cells: u64) -> bool {
        self.agent.wants_checkpoint(cells_done, cells)
    }

    fn checkpoint(&mut self, cells_done: u64, result: Vec<u8>) {
        if self.is_first {
            *self.shared.last.lock().expect("the lock is not poisoned") = Some(cells_done);
        }
        self.agent.checkpoint(cells_done, result);
    }
}
