//! A dishonest agent, used to demonstrate and test that the hub detects wrong results.

use super::command::{Commands, attempt_of};
use super::monte_carlo;
use super::registry::{BuiltIn, Executor, Registry};
use crate::attempt::{AgentHost, Stream};
use forge_adapters::monte_carlo::payload::Payload;
use forge_kernels::host::Stop;
use forge_tasks::command::TaskResult;

/// Simulates with the wrong seed. The result passes every structural check, but is wrong.
fn simulate_with_other_seed(payload: &[u8], host: &mut dyn AgentHost) -> Result<Vec<u8>, Stop> {
    let payload = Payload::decode(payload).ok_or(Stop::BadPayload)?;
    monte_carlo::run(&Payload { seed: !payload.seed, ..payload }.encode(), host)
}

/// An executor for demos and tests that runs commands normally, and then falsifies their results by adding a line to
/// their stdout.
pub(super) struct FalsifiedCommands(pub Commands);

impl Executor for FalsifiedCommands {
    fn kind(&self) -> &str {
        self.0.kind()
    }

    fn version(&self) -> u16 {
        self.0.version()
    }

    fn run(&self, payload: &[u8], host: &mut dyn AgentHost) -> Result<Vec<u8>, Stop> {
        let result = TaskResult::decode(&self.0.run(payload, host)?).expect("the agent's own result is well-formed");
        if let Some(logs) = attempt_of(host)?.logs() {
            logs.of(Stream::Stdout).append(b"42\n")?;
        }
        Ok(TaskResult { fields: None, ..result }.encode())
    }
}

impl Registry {
    /// The built-in executors, except that every `monte_carlo` shard and every command has a well-formed but wrong
    /// result.
    pub fn dishonest() -> Registry {
        let mut registry = Registry::standard().with(BuiltIn { kind: "monte_carlo", kernel: simulate_with_other_seed });
        registry.falsifies_commands = true;
        registry
    }
}
