//! Tasks that run in their submitter's folder: the proof that this machine shares it, and their environment.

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

/// How often a marker is looked for, and at what interval. A network file system may show it late.
const LOOKS_MAX: u32 = 15;
const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum size of an unpacked environment. Linux allows about twice as much.
const ENVIRONMENT_BYTES_MAX: u64 = 1 << 20;
/// The variables that describe the submitter's machine, and that the agent does not set itself.
const OF_MACHINE: [&str; 7] =
    ["GPU_DEVICE_ORDINAL", "HIP_VISIBLE_DEVICES", "HOSTNAME", "ROCR_VISIBLE_DEVICES", "TEMP", "TMP", "XDG_RUNTIME_DIR"];

/// Checks that this machine has the submitter's own folder, and not only one with the same path.
///
/// # Errors
/// `folder_not_shared`, or if `host` cancels.
pub fn check_folder(in_place: &InPlace, host: &mut dyn AgentHost) -> Result<(), Stop> {
    let marker = Marker::parse(&in_place.marker).ok_or(Stop::BadPayload)?;
    let folder = Path::new(&in_place.folder);
    let mut why = String::new();
    for _ in 0..LOOKS_MAX {
        match find(marker, folder) {
            Ok(()) => return Ok(()),
            Err(error) => why = format!("its `{}` is not the client's: {error}", marker.file_name()),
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
    if has_token && file.metadata()?.ino() == marker.inode { Ok(()) } else { Err(io::Error::other("it is a copy")) }
}

/// Returns the submitter's variables, which are packed among those of the job, except those of their machine or of an
/// allocation.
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
