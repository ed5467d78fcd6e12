//! Runs the kernels' programs on an OpenCL device. This is the only crate with `unsafe` code.
//!
//! The OpenCL library is loaded at run time. A driver can crash or hang the process that calls it, and a device that is
//! a CPU runs its programs in that process, so an agent uses this crate only in a worker process.

use forge_kernels::gpu::{GROUP_SIZE, Launch, Output, PARAMETER_WORDS};
use opencl3::command_queue::CommandQueue;
use opencl3::context::Context;
use opencl3::device::{CL_DEVICE_TYPE_ALL, Device as ClDevice};
use opencl3::error_codes::ClError;
use opencl3::kernel::{ExecuteKernel, Kernel};
use opencl3::memory::{Buffer, CL_MEM_READ_WRITE};
use opencl3::program::Program;
use opencl3::types::CL_BLOCKING;
use std::collections::HashMap;

/// The extensions that the programs need. With double precision, OpenCL requires subnormal numbers, and correctly
/// rounded arithmetic and square roots.
const EXTENSIONS: [&str; 3] = ["cl_khr_fp64", "cl_khr_int64_base_atomics", "cl_khr_int64_extended_atomics"];
const OUTPUT_WORDS_MAX: usize = 1 << 21;
const TABLE_WORDS_MAX: usize = 1 << 14;

/// Lists the words of the output that are not zero, and clears them for the next launch. `listed[0].x` is their count.
const COMPACT: &str = "#pragma OPENCL EXTENSION cl_khr_int64_base_atomics : enable
kernel void run(global ulong *output, global ulong2 *listed) {
    const ulong index = get_global_id(0), word = output[index];
    if (word != 0) {
        listed[1 + atom_add((global ulong *)listed, 1UL)] = (ulong2)(index, word);
        output[index] = 0;
    }
}";

/// An error message from the driver.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Error(pub String);

impl From<ClError> for Error {
    fn from(error: ClError) -> Error {
        Error(format!("OpenCL returned {error}"))
    }
}

/// A device that can run the programs.
#[derive(Clone, Debug)]
pub struct Listed {
    pub name: String,
    pub uuid: Option<[u8; 16]>,
    device: ClDevice,
}

/// Returns the devices that can run the programs.
///
/// # Errors
/// If the OpenCL library cannot be loaded, or has no driver.
pub fn devices() -> Result<Vec<Listed>, Error> {
    let mut listed = Vec::new();
    for platform in opencl3::platform::get_platforms()? {
        // A platform without devices returns an error.
        for device in platform.get_devices(CL_DEVICE_TYPE_ALL).unwrap_or_default().into_iter().map(ClDevice::new) {
            let extensions = device.extensions()?;
            if EXTENSIONS.iter().all(|needed| extensions.split(' ').any(|name| name == *needed)) {
                listed.push(Listed { name: device.name()?, uuid: device.uuid_khr().ok(), device });
            }
        }
    }
    Ok(listed)
}

/// An open device, with the programs that it has compiled.
#[derive(Debug)]
pub struct Device {
    kernels: HashMap<String, Kernel>,
    compact: Kernel,
    tables: Buffer<u64>,
    /// All words are zero between launches.
    output: Buffer<u64>,
    listed: Buffer<[u64; 2]>,
    queue: CommandQueue,
    context: Context,
}

fn compile(context: &Context, source: &str) -> Result<Kernel, Error> {
    let program = Program::create_and_build_from_source(context, source, "-w").map_err(Error)?;
    Ok(Kernel::create(&program, "run")?)
}

fn allocate<T>(context: &Context, length: usize) -> Result<Buffer<T>, Error> {
    // SAFETY: Without a flag that asks for host memory, the pointer must be null.
    Ok(unsafe { Buffer::create(context, CL_MEM_READ_WRITE, length, std::ptr::null_mut()) }?)
}

impl Device {
    /// Opens a device.
    ///
    /// # Errors
    /// If the driver fails.
    pub fn open(listed: &Listed) -> Result<Device, Error> {
        let context = Context::from_device(&listed.device)?;
        let queue = CommandQueue::create_default(&context, 0)?;
        let mut output = allocate(&context, OUTPUT_WORDS_MAX)?;
        // SAFETY: The range is the whole buffer, and the driver copies the pattern before it returns.
        unsafe { queue.enqueue_fill_buffer(&mut output, &[0], 0, OUTPUT_WORDS_MAX * size_of::<u64>(), &[]) }?;
        Ok(Device {
            kernels: HashMap::new(),
            compact: compile(&context, COMPACT)?,
            tables: allocate(&context, TABLE_WORDS_MAX)?,
            output,
            listed: allocate(&context, 1 + OUTPUT_WORDS_MAX)?,
            queue,
            context,
        })
    }

    /// Compiles a launch's program unless that has been done, runs it, and returns its output. The program must stay
    /// within its tables and its output.
    ///
    /// # Errors
    /// If the program does not compile, or the driver fails. After the latter, the device must not be used again.
    ///
    /// # Panics
    /// If the launch exceeds the sizes of the device's buffers.
    pub fn launch(&mut self, launch: &Launch) -> Result<Output, Error> {
        let output_words = (launch.output_words as usize).next_multiple_of(GROUP_SIZE);
        assert!(output_words <= OUTPUT_WORDS_MAX && launch.tables.len() <= TABLE_WORDS_MAX, "the launch is too large");
        if !self.kernels.contains_key(&launch.source) {
            self.kernels.insert(launch.source.clone(), compile(&self.context, &launch.source)?);
        }
        if launch.groups == 0 {
            return Ok(Output::new());
        }
        let mut parameters = [0; PARAMETER_WORDS];
        parameters[..launch.parameters.len()].copy_from_slice(&launch.parameters);
        let queue = &self.queue;
        let mut header = [[0; 2]];

        // SAFETY: The arguments have the types that `Launch` and `COMPACT` declare, and the sizes were checked above.
        // Every transfer blocks, so no host memory is used after its call. The queue runs its commands in order.
        unsafe {
            if !launch.tables.is_empty() {
                queue.enqueue_write_buffer(&mut self.tables, CL_BLOCKING, 0, &launch.tables, &[])?;
            }
            ExecuteKernel::new(&self.kernels[&launch.source])
                .set_arg(&parameters)
                .set_arg(&self.tables)
                .set_arg(&self.output)
                .set_global_work_size(launch.groups as usize * GROUP_SIZE)
                .set_local_work_size(GROUP_SIZE)
                .enqueue_nd_range(queue)?;
            queue.enqueue_fill_buffer(&mut self.listed, &header, 0, size_of_val(&header), &[])?;
            ExecuteKernel::new(&self.compact)
                .set_arg(&self.output)
                .set_arg(&self.listed)
                .set_global_work_size(output_words)
                .set_local_work_size(GROUP_SIZE)
                .enqueue_nd_range(queue)?;
            queue.enqueue_read_buffer(&self.listed, CL_BLOCKING, 0, &mut header, &[])?;
            let [[count, _]] = header;
            let mut output = vec![[0; 2]; output_words.min(count as usize)];
            if !output.is_empty() {
                queue.enqueue_read_buffer(&self.listed, CL_BLOCKING, size_of_val(&header), &mut output, &[])?;
            }
            Ok(output)
        }
    }
}
