//! Supports tasks that run directly in their submitter's folder on a shared file system ("in place"). It checks that
//! this machine really sees that folder, and restores the submitter's environment variables.

use crate::attempt::AgentHost;
use crate::machine::mounts;
use base64::Engine;
use forge_event::FailureCode;
use forge_kernels::host::Stop;
use forge_tasks::command::in_place::{ENVIRONMENT, InPlace, Marker};
use rustix::fs::{Mode, OFlags};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

/// How many times the agent looks for the marker file that the client wrote to prove that its folder is shared. A
/// network file system may show a new file late. `LOOK_INTERVAL` is the pause between two looks.
const LOOKS_MAX: u32 = 15;
const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum size of the submitter's environment variables after decompression. Linux allows about twice as much.
const ENVIRONMENT_BYTES_MAX: u64 = 1 << 20;
/// Environment variables that describe the submitter's machine, and would be wrong on the agent's. They are removed
/// from the environment that a task inherits from its submitter.
const OF_MACHINE: [&str; 7] =
    ["GPU_DEVICE_ORDINAL", "HIP_VISIBLE_DEVICES", "HOSTNAME", "ROCR_VISIBLE_DEVICES", "TEMP", "TMP", "XDG_RUNTIME_DIR"];

/// Checks that this machine sees the submitter's actual folder, and not a different folder or a copy at the same path.
/// It does so by finding a marker file that the client wrote there.
///
/// # Errors
/// `folder_not_shared` if the marker is not found, or [`Stop::Cancelled`] if the shard is cancelled.
pub fn check_folder(in_place: &InPlace, host: &mut dyn AgentHost) -> Result<(), Stop> {
    let marker = Marker::parse(&in_place.marker).ok_or(Stop::BadPayload)?;
    let folder = Path::new(&in_place.folder);
    let mut why = String::new();
    for _ in 0..LOOKS_MAX {
        match find(marker, folder) {
            Ok(()) => return Ok(()),
            Err(error) => {
                why = format!(
                    "the marker file `{}` that the client wrote there could not be confirmed: {error}",
                    marker.file_name()
                )
            }
        }
        host.progress(0, 1)?;
        std::thread::sleep(LOOK_INTERVAL);
    }
    Err(not_shared(in_place, &why))
}

pub fn not_shared(in_place: &InPlace, why: &str) -> Stop {
    Stop::failed(FailureCode::FolderNotShared, format!("the agent does not share {}; {why}", in_place.folder))
}

fn find(marker: Marker, folder: &Path) -> io::Result<()> {
    if !mounts::responds(folder) {
        return Err(io::ErrorKind::TimedOut.into());
    }
    // Opening the folder makes an NFS client drop what it has cached of it. Source: nfs(5), "Close-to-open".
    let flags = OFlags::NONBLOCK | OFlags::CLOEXEC;
    let folder = rustix::fs::open(folder, flags | OFlags::DIRECTORY, Mode::empty())?;
    let file = File::from(rustix::fs::openat(folder, marker.file_name(), flags | OFlags::NOFOLLOW, Mode::empty())?);
    let expected = marker.line();
    let mut found = vec![0; expected.len()];
    let has_token = file.read_exact_at(&mut found, marker.offset).is_ok() && found == expected.as_bytes();
    if has_token && file.metadata()?.ino() == marker.inode {
        Ok(())
    } else {
        Err(io::Error::other("it is a copy of the client's file, not the original"))
    }
}

/// Returns the environment variables that the submitter had, which travel compressed in one of the job's variables.
/// Variables that describe the submitter's machine or Slurm allocation are left out.
///
/// # Errors
/// [`Stop::BadPayload`].
pub fn environment(job_variables: &BTreeMap<String, String>) -> Result<BTreeMap<String, String>, Stop> {
    let packed = job_variables.get(ENVIRONMENT).ok_or(Stop::BadPayload)?;
    let compressed = base64::prelude::BASE64_STANDARD.decode(packed).map_err(|_| Stop::BadPayload)?;
    let mut decoder = flate2::read::ZlibDecoder::new(&compressed[..]).take(ENVIRONMENT_BYTES_MAX);
    let text = io::read_to_string(&mut decoder).map_err(|_| Stop::BadPayload)?;
    if decoder.limit() == 0 {
        return Err(Stop::failed(FailureCode::ArgumentsTooLong, "the submitter's environment exceeds 1 MiB"));
    }
    let is_local = |name: &str| OF_MACHINE.contains(&name) || name.starts_with("SLURM_") && name != "SLURM_CONF";
    let variables = text.split('\0').filter_map(|entry| entry.split_once('=')).filter(|(name, _)| !is_local(name));
    Ok(variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
}
