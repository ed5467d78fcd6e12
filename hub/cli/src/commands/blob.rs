//! `forge blob …`

use super::{CommandResult, Session};
use crate::blob_transfer::BlobStat;
use crate::fail::{Failure, OTHER};
use crate::output::{self, Column, field};
use clap::Subcommand;
use forge_event::Digest;
use serde::Serialize;
use std::path::{Path, PathBuf};

#[derive(Subcommand)]
pub enum Verb {
    /// Upload a file and print its digest
    #[command(
        after_help = "Examples:\n  forge blob put a.npy\n  forge submit blas op=gemm dtype=f64 A=@a.npy B=@b.npy    uploads both files"
    )]
    Put {
        /// File to upload
        file: PathBuf,
    },
    /// Download a blob
    Get {
        /// Blob digest, e.g. blake3:4b1d…
        digest: String,
        /// Destination path
        file: PathBuf,
    },
    /// Show the size, file name and media type of a blob
    Stat {
        /// Blob digest, e.g. blake3:4b1d…
        digest: String,
    },
}

#[derive(Serialize)]
struct Blob {
    digest: Digest,
    bytes: u64,
}

const COLUMNS: &[Column<BlobStat>] =
    &[field!("digest", digest), field!("bytes", bytes), field!("name", name), field!("media type", media_type)];

pub async fn run(session: &Session, verb: Verb) -> CommandResult {
    let format = session.global.output;
    match verb {
        Verb::Put { file } => {
            let (digest, bytes) = upload(session, &file).await?;
            match format.is_json() {
                true => output::json(&Blob { digest, bytes }),
                false => output::out(&format!("{digest}\n")),
            }
        }
        Verb::Get { digest, file } => {
            let digest = parse(&digest)?;
            let bytes = session.client.get_blob(&digest, &file).await?;
            if format.is_json() {
                output::json(&Blob { digest, bytes });
            }
        }
        Verb::Stat { digest } => {
            let digest = parse(&digest)?;
            let Some(blob) = session.client.stat_blob(digest).await? else {
                return Err(Failure::not_found(format!("blob {digest} not found in this project")));
            };
            output::object(format, &blob, COLUMNS);
        }
    }
    Ok(0)
}

/// Uploads a file unless the project already has it. Returns its digest and size in bytes.
pub async fn upload(session: &Session, file: &Path) -> Result<(Digest, u64), Failure> {
    let digest = hash(file)?;
    let bytes = session.client.put_blob(&digest.to_string(), file).await?;
    Ok((digest, bytes))
}

fn parse(text: &str) -> Result<Digest, Failure> {
    text.parse().map_err(|_| {
        Failure::usage(format!("invalid digest `{text}`; expected `blake3:` followed by 64 lowercase hex digits"))
    })
}

/// Computes the digest of a file.
pub fn hash(file: &Path) -> Result<Digest, Failure> {
    let mut hasher = blake3::Hasher::new();
    let read = std::fs::File::open(file).and_then(|open| hasher.update_reader(open).map(drop));
    read.map_err(|e| Failure::new(OTHER, "file", format!("{}: {e}", file.display())))?;
    Ok(Digest(*hasher.finalize().as_bytes()))
}
