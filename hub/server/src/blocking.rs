//! Runs blocking work, such as file I/O, off the async threads.
//!
//! Normally the work runs on Tokio's blocking pool, and the operating system decides when it finishes. In a simulation
//! it gets a thread that runs in *lockstep* with the simulator's: exactly one of the two is running at any time, and
//! they switch only when the work waits for a future or returns. The same code then behaves the same way in every run.
//!
//! Code that the simulator runs must use this module instead of `spawn_blocking`, `block_on` and `blocking_recv`.

use std::cell::{Cell, OnceCell};
use std::future::poll_fn;
use std::io;
use std::panic::resume_unwind;
use std::pin::pin;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::task::{Context, Poll, Waker};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

thread_local! {
    static IS_LOCKSTEP: Cell<bool> = const { Cell::new(false) };
    /// Set on a thread that runs work in lockstep. The thread's exit drops it, which tells the task that it is done.
    static WAITER: OnceCell<Waiter> = const { OnceCell::new() };
}

/// The channels between a thread that runs blocking work in a simulation and the async task that waits for it. The two
/// use them to take turns.
struct Waiter {
    paused: SyncSender<()>,
    /// Yields the task's waker whenever the task is polled.
    polled: Receiver<Waker>,
    waker: Cell<Waker>,
}

impl Waiter {
    /// Lets the runtime continue until it polls the task again.
    fn pause(&self) {
        match self.paused.send(()).ok().and_then(|()| self.polled.recv().ok()) {
            Some(waker) => self.waker.set(waker),
            // The runtime has shut down, so the future that the work is waiting for will never complete.
            None => resume_unwind(Box::new("the simulation has ended")),
        }
    }
}

/// Sets whether blocking work that this thread spawns runs in lockstep with it, so that only one of the two threads
/// runs at a time. Simulations on a single-threaded runtime enable this to be deterministic.
pub fn set_lockstep(is_enabled: bool) {
    IS_LOCKSTEP.set(is_enabled);
}

/// Starts `work` on a thread where it may block. It keeps running if the handle is dropped.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    // Boxed, so that the machinery of tasks and threads is compiled once for each result type, not for each closure.
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    if IS_LOCKSTEP.get() { tokio::spawn(run_in_lockstep(work)) } else { tokio::task::spawn_blocking(work) }
}

/// Like [`spawn_blocking`], but on a new thread, whose priority the work may change.
///
/// # Errors
/// If the thread cannot be created.
pub fn spawn_thread(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    if IS_LOCKSTEP.get() {
        tokio::spawn(run_in_lockstep(work));
        return Ok(());
    }
    std::thread::Builder::new().name(name.into()).spawn(work).map(drop)
}

/// Waits for a future from within work that this module started.
pub fn block_on<F: Future>(runtime: &Handle, future: F) -> F::Output {
    WAITER.with(|waiter| {
        // Only a thread that runs in lockstep, as in simulations, has a waiter. It polls the future by hand, and hands
        // control back to its task whenever the future is pending.
        let Some(waiter) = waiter.get() else { return runtime.block_on(future) };
        let mut future = pin!(future);
        loop {
            // A `Cell` cannot lend its value, so take the waker out for the poll and put it back afterwards.
            let waker = waiter.waker.replace(Waker::noop().clone());
            // Poll inside `runtime.block_on`, which seeds Tokio's random number generator on this thread from the
            // runtime's. Any random choices that the future makes are then the same in every run of a simulation.
            let polled = runtime.block_on(async { future.as_mut().poll(&mut Context::from_waker(&waker)) });
            waiter.waker.set(waker);
            match polled {
                Poll::Ready(output) => return output,
                Poll::Pending => waiter.pause(),
            }
        }
    })
}

/// Runs `work` on a new thread. Each poll resumes that thread, and blocks until it pauses or exits.
async fn run_in_lockstep<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let (paused, pause_receiver) = sync_channel(1);
    let (waker_sender, polled) = sync_channel::<Waker>(1);
    let runtime = Handle::current();
    let thread = std::thread::spawn(move || {
        let _runtime = runtime.enter();
        let waker = Cell::new(polled.recv().expect("the task sends its waker before it can be dropped"));
        WAITER.with(|waiter| drop(waiter.set(Waiter { paused, polled, waker })));
        set_lockstep(true);
        work()
    });
    poll_fn(move |context| {
        // Sending the waker resumes the thread. The channels close when it exits.
        let is_paused = waker_sender.send(context.waker().clone()).is_ok() && pause_receiver.recv().is_ok();
        if is_paused { Poll::Pending } else { Poll::Ready(()) }
    })
    .await;
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::{Arc, Mutex};
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn lockstep_work_waits_in_simulated_time() {
        set_lockstep(true);
        let order = Arc::new(Mutex::new(Vec::new()));
        let workers = [2, 3].map(|hours| {
            let order = order.clone();
            spawn_blocking(move || {
                for _ in 0..2 {
                    block_on(&Handle::current(), tokio::time::sleep(Duration::from_secs(3600 * hours)));
                    order.lock().expect("no worker panics").push(hours);
                }
            })
        });
        for worker in workers {
            worker.await.expect("no worker panics");
        }
        assert_eq!(*order.lock().expect("no worker panics"), [2, 3, 2, 3]);
    }
}
