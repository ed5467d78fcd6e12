//! What a kernel needs from a GPU: to run a program in OpenCL C, and to return its output.
//!
//! The driver itself is I/O, and stays outside this crate, in `forge-opencl`.

pub mod trace;

use crate::host::{Host, Stop};
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use forge_spec::encoding::{decode, encode};
use serde::{Deserialize, Serialize};

/// The number of work-items in a work-group.
pub const GROUP_SIZE: usize = 256;
/// The number of words in a launch's parameters. OpenCL guarantees 1,024 bytes for all arguments of a kernel.
pub const PARAMETER_WORDS: usize = 112;

/// One run of a program, whose entry point is
/// `kernel void run(Parameters parameters, global const ulong *tables, global ulong *output)`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Launch {
    /// The program, in OpenCL C.
    pub source: String,
    /// Up to [`PARAMETER_WORDS`] words, which are passed by value.
    pub parameters: Vec<u64>,
    pub tables: Vec<u64>,
    /// The number of work-groups, or 0 to only compile the program.
    pub groups: u32,
    /// The length of the output, whose words start as zeros.
    pub output_words: u32,
}

impl Launch {
    /// Returns a launch that only compiles a program.
    pub fn compile(source: &str) -> Launch {
        Launch { source: source.into(), parameters: Vec::new(), tables: Vec::new(), groups: 0, output_words: 0 }
    }

    /// Encodes the launch for the process that has the driver.
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Decodes a launch, or returns `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<Launch> {
        decode(bytes)
    }
}

/// The words of a launch's output that are not zero, each as its index and its value, in any order.
pub type Output = Vec<[u64; 2]>;

/// A GPU that has compiled a shard's program.
pub trait Gpu {
    /// Returns how much work one launch should have, in nanoseconds of the cost model for a CPU.
    fn launch_cost_ns(&self) -> u64;

    /// Runs a program. Returns `None` if the shard has lost this GPU, for example to a task or to a crash.
    ///
    /// # Errors
    /// [`Stop::Cancelled`], as `host` reports it.
    fn launch(&mut self, launch: &Launch, host: &mut dyn Host) -> Result<Option<Output>, Stop>;

    /// Reports that the GPU has computed something wrongly, and must not be used again.
    fn report_wrong(&mut self);
}

/// The GPUs of an agent.
pub trait Gpus {
    /// Waits for a turn on a GPU that has compiled `source`. If none has, this returns `None` at once, and may start
    /// compiling for a later call.
    ///
    /// # Errors
    /// [`Stop::Cancelled`], as `host` reports it.
    fn acquire(&self, source: &str, host: &mut dyn Host) -> Result<Option<Box<dyn Gpu + '_>>, Stop>;
}
