//! The worker: a process that has the OpenCL driver, and runs launches on one GPU.
//!
//! A driver can crash its process, or never return. The agent therefore starts its own executable again for each GPU,
//! and talks to it over a socket with a timeout. The worker replies once when it has opened the GPU, and then once to
//! each launch. Every message is a length and that many bytes. A reply is preceded by a byte that says whether it is an
//! output or the text of an error.

use super::{Offered, OpenClSettings};
use crate::machine::tool;
use forge_event::Gpus;
use forge_event::digest::hex;
use forge_kernels::gpu::{Launch, Output};
use forge_opencl::{Device, Error, Listed};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

/// The command-line argument that makes this executable run as a worker.
pub const ROLE: &str = "--gpu-worker";
/// NVIDIA's OpenCL driver. Containers and some cloud images have it without the file that would tell the loader.
const NVIDIA_DRIVER: &str = "libnvidia-opencl.so.1";
/// Where the CUDA toolkit has an OpenCL loader, for machines that have no other.
const LOADERS: &str = "libOpenCL.so.1;/usr/local/cuda/lib64/libOpenCL.so.1";
const MESSAGE_BYTES_MAX: u64 = 64 << 20;
/// How long to wait for a killed worker to release its GPU. One that is stuck in the kernel never does.
const EXIT_TIME_MAX: Duration = Duration::from_secs(10);

/// Why a worker has not returned an output. The message continues a sentence about the GPU's driver.
#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    #[error("reported an error: {0}")]
    Reported(String),
    #[error("did not respond in time")]
    Timeout,
    #[error("has crashed")]
    Exited,
    #[error("could not be started: {0}")]
    NotStarted(io::Error),
}

/// A running worker, which is killed on drop.
#[derive(Debug)]
pub struct Process(Option<Child>);

impl Drop for Process {
    fn drop(&mut self) {
        let Some(mut child) = self.0.take() else { return };
        let _ = child.kill();
        let began = Instant::now();
        while matches!(child.try_wait(), Ok(None)) {
            if began.elapsed() > EXIT_TIME_MAX {
                let _ = std::thread::Builder::new().name("forge-gpu-reaper".into()).spawn(move || child.wait());
                return;
            }
            std::thread::sleep(tool::POLL_INTERVAL);
        }
    }
}

/// The agent's end of a worker's socket.
#[derive(Debug)]
pub struct Connection(UnixStream);

/// Starts a worker. [`Connection::receive`] then says whether it has opened its GPU.
///
/// The worker's arguments are a UUID or a model, and the GPU's position among the OpenCL devices that match it.
pub fn start(gpu: &Offered, settings: &OpenClSettings) -> io::Result<(Process, Connection)> {
    let (own, workers) = UnixStream::pair()?;
    let mut command = tool::command(gpu.worker_program.map_err(io::Error::other)?);
    if gpu.is_nvidia {
        command.args([ROLE, gpu.uuid.as_ref().unwrap_or(&gpu.model), "0"]);
        command.env("CUDA_VISIBLE_DEVICES", gpu.uuid.clone().unwrap_or_else(|| gpu.index.to_string()));
        command.env("CUDA_DEVICE_ORDER", "PCI_BUS_ID").env("OPENCL_DYLIB_PATH", LOADERS);
        // Khronos's loader reads the first variable, and Debian's the second.
        command.env("OCL_ICD_FILENAMES", NVIDIA_DRIVER).env("OCL_ICD_VENDORS", NVIDIA_DRIVER);
    } else {
        command.args([ROLE, &gpu.model, &gpu.index.to_string()]);
    }
    command.envs(settings.variables.iter().cloned());
    // In a process group of its own, the worker does not get the Ctrl-C that tells the agent to finish its shards.
    command.stdin(OwnedFd::from(workers)).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
    Ok((Process(Some(command.spawn()?)), Connection(own)))
}

impl Connection {
    /// Has the worker run a launch.
    pub fn launch(&mut self, launch: &Launch, time_max: Duration) -> Result<Output, WorkerError> {
        self.0.set_write_timeout(Some(time_max)).map_err(broken)?;
        write_message(&mut self.0, &launch.encode()).map_err(broken)?;
        self.receive(time_max)
    }

    /// Waits for the worker's next reply.
    pub fn receive(&mut self, time_max: Duration) -> Result<Output, WorkerError> {
        self.0.set_read_timeout(Some(time_max)).map_err(broken)?;
        let mut is_error = [0];
        self.0.read_exact(&mut is_error).map_err(broken)?;
        let bytes = read_message(&mut self.0).map_err(broken)?;
        if is_error != [0] {
            return Err(WorkerError::Reported(String::from_utf8_lossy(&bytes).into_owned()));
        }
        let mut output = vec![[0; 2]; bytes.len() / size_of::<[u64; 2]>()];
        let output_bytes: &mut [u8] = bytemuck::cast_slice_mut(&mut output);
        output_bytes.copy_from_slice(&bytes[..output_bytes.len()]);
        Ok(output)
    }
}

fn broken(error: io::Error) -> WorkerError {
    if error.kind() == io::ErrorKind::WouldBlock { WorkerError::Timeout } else { WorkerError::Exited }
}

fn write_message(socket: &mut UnixStream, bytes: &[u8]) -> io::Result<()> {
    socket.write_all(&(bytes.len() as u64).to_le_bytes())?;
    socket.write_all(bytes)
}

fn read_message(socket: &mut UnixStream) -> io::Result<Vec<u8>> {
    let mut length = [0; 8];
    socket.read_exact(&mut length)?;
    let length = u64::from_le_bytes(length);
    if length > MESSAGE_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut bytes = vec![0; length as usize];
    socket.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn reply(socket: &mut UnixStream, outcome: Result<Output, Error>) -> io::Result<()> {
    socket.write_all(&[outcome.is_err().into()])?;
    match outcome {
        Ok(output) => write_message(socket, bytemuck::cast_slice(&output)),
        Err(Error(text)) => write_message(socket, text.as_bytes()),
    }
}

fn open(model: &str, position: usize) -> Result<Device, Error> {
    let matches = |device: &&Listed| match model.strip_prefix("GPU-") {
        Some(uuid) => device.uuid.is_some_and(|own| hex(&own) == uuid.replace('-', "")),
        None => Gpus::of(model).names(&device.name),
    };
    let devices = forge_opencl::devices()?;
    let Some(device) = devices.iter().filter(matches).nth(position) else {
        let names = Vec::from_iter(devices.iter().map(|device| device.name.as_str()));
        let names = if names.is_empty() { "none".into() } else { names.join(", ") };
        return Err(Error(format!("no device is `{model}` (devices with double precision: {names})")));
    };
    Device::open(device)
}

/// Runs this process as a worker, until the agent closes its socket.
pub fn main() -> io::Result<()> {
    let mut socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let [model, position] = [2, 3].map(|index| std::env::args().nth(index).unwrap_or_default());
    let mut device = match open(&model, position.parse().map_err(io::Error::other)?) {
        Ok(device) => device,
        Err(error) => return reply(&mut socket, Err(error)),
    };
    reply(&mut socket, Ok(Output::new()))?;
    loop {
        let launch = Launch::decode(&read_message(&mut socket)?).ok_or(io::ErrorKind::InvalidData)?;
        reply(&mut socket, device.launch(&launch))?;
    }
}
