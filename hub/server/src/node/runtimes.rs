//! A node's four runtimes.
//!
//! * Raft, the sequencer and peer links share one thread. Every batch passes through all three, so that avoids
//!   cross-CPU handoffs.
//! * One task receives the packets of all agents, for 50 µs at a time. It has a thread to itself, because the kernel
//!   would drop packets if it had to take turns with thousands of sessions.
//! * Agent sessions have threads of their own, so that REST cannot starve them.
//! * REST and everything else run on the main runtime.

use std::future::Future;
use std::io;
use std::num::NonZero;
use std::thread::available_parallelism;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

/// Builds the main runtime for a single-node process.
///
/// # Errors
/// Fails if the runtime cannot be created.
pub fn node_runtime() -> io::Result<Runtime> {
    Builder::new_multi_thread().worker_threads(worker_count()).enable_all().build()
}

/// Returns the number of CPUs, minus one for the log thread.
fn worker_count() -> usize {
    available_parallelism().map_or(1, NonZero::get).saturating_sub(1).max(1)
}

/// A runtime beside the main one. Dropping this stops it.
#[derive(Debug)]
pub(crate) struct SideRuntime {
    pub handle: Handle,
    _alive: oneshot::Sender<()>,
}

impl SideRuntime {
    /// Starts the single-threaded runtime for Raft, the sequencer and peer links.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned.
    pub fn for_log() -> io::Result<SideRuntime> {
        SideRuntime::start("forge-log", &mut Builder::new_current_thread())
    }

    /// Starts the single-threaded runtime that receives the packets of agents.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned.
    pub fn for_packets() -> io::Result<SideRuntime> {
        SideRuntime::start("forge-packets", &mut Builder::new_current_thread())
    }

    /// Starts the multi-threaded runtime for agent sessions.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned.
    pub fn for_sessions() -> io::Result<SideRuntime> {
        SideRuntime::start("forge-sessions", Builder::new_multi_thread().worker_threads(worker_count()))
    }

    /// Builds a runtime, and drives it on a new thread until the `SideRuntime` is dropped.
    fn start(name: &str, builder: &mut Builder) -> io::Result<SideRuntime> {
        let runtime = builder.thread_name(name).enable_all().build()?;
        let handle = runtime.handle().clone();
        let (alive, dropped) = oneshot::channel::<()>();
        let run = move || {
            // An error just means the `SideRuntime` was dropped.
            let _ = runtime.block_on(dropped);
        };
        std::thread::Builder::new().name(name.into()).spawn(run)?;
        Ok(SideRuntime { handle, _alive: alive })
    }

    /// Runs `work` on this runtime. Tasks that it spawns stay there too.
    ///
    /// # Errors
    /// Fails if `work` panics.
    pub async fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> io::Result<T> {
        self.handle.spawn(work).await.map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::Node;
    use crate::node::config::{Listen, NodeFile};
    use crate::node::init::{self, Settings};
    use forge_network::{Identity, TLS_NAME, bind_endpoint};

    #[test]
    fn agents_connect_while_the_main_runtime_is_stuck() {
        let dir = tempfile::tempdir().expect("create a directory");
        let any_port = "127.0.0.1:0".parse().expect("a valid address");
        let listen = Listen { rest: any_port, agents: any_port, peers: any_port };
        // This runtime runs its tasks only within `block_on`.
        let main = Builder::new_current_thread().enable_all().build().expect("build a runtime");
        let node = main.block_on(async {
            init::found(dir.path(), "test", Settings { listen, ..Settings::default() }).await.expect("initialise");
            let node = Node::start(dir.path(), NodeFile::load(dir.path()).expect("load")).await.expect("start");
            node.hub.barrier().await.expect("a single node is its own quorum");
            node
        });
        let key = node.hub.read(crate::dispatcher::hubs)[0].public_key;
        let config = Identity::generate().client_config(forge_protocol::ALPN_ENROL, &[key]);
        node_runtime().expect("build a runtime").block_on(async {
            let endpoint = bind_endpoint(any_port, Default::default(), None).expect("bind");
            let connecting = endpoint.connect_with(config, node.listen.agents, TLS_NAME).expect("dial");
            connecting.await.expect("the node completes the handshake").close(0u32.into(), b"");
            endpoint.wait_idle().await;
        });
        main.block_on(node.drain());
    }
}
