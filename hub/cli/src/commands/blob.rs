//! `forge blob …`

use super::deletion;
use crate::session::{Session, ids};
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::output::{self, Column, column, field, wide};
use crate::terminal::prompt::confirm;
use clap::Subcommand;
use forge_api::blob::{Blob as ListedBlob, JobUsage, Usage};
use forge_api::readable::{self, counted};
use forge_client::Keep;
use forge_client::{BlobStat, path};
use forge_event::Digest;
use serde::Serialize;
use std::path::PathBuf;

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
    /// List the project's uploads and the outputs of its jobs, newest first
    List {
        /// Show only the size, file name and media type of the blob with this digest
        #[arg(conflicts_with_all = ["by_job", "job", "unused"])]
        digest: Option<String>,
        /// Show which jobs take the most space instead, up to 100 of them
        #[arg(long, conflicts_with_all = ["job", "unused", "all"])]
        by_job: bool,
        /// Only the blobs that this job uses as inputs or has produced
        #[arg(long)]
        job: Option<String>,
        /// Only uploads that no job uses, which can be deleted
        #[arg(long, conflicts_with = "job")]
        unused: bool,
        /// Maximum number of rows to show
        #[arg(long, default_value_t = 50)]
        limit: usize,
        /// Show all matching blobs
        #[arg(long)]
        all: bool,
    },
    /// Delete uploaded blobs; outputs are deleted with their job
    #[command(after_help = "Examples:
  forge blob delete blake3:4b1d…
  forge blob list --unused --all -o id | xargs -r forge blob delete")]
    Delete {
        /// Blob digests
        #[arg(required = true)]
        digests: Vec<String>,
    },
}

const LIST: &[Column<ListedBlob>] = &[
    field!("DIGEST", digest),
    column("SIZE", |blob| readable::bytes(blob.bytes)),
    field!("NAME", name),
    column("HELD BY", |blob| {
        let mut holders = blob.jobs.clone();
        if blob.uploaded {
            holders.insert(0, "upload".into());
        }
        holders.join(", ")
    }),
    wide(field!("BYTES", bytes)),
    wide(field!("MEDIA TYPE", media_type)),
    wide(field!("LAST USED", last_used_at)),
    field!("EXPIRES", expires_at),
];

const USAGE: &[Column<JobUsage>] = &[
    field!("ID", id),
    column("SIZE", |job| readable::bytes(job.bytes)),
    column("RECLAIMABLE", |job| readable::bytes(job.exclusive_bytes)),
    field!("PROJECT", project),
    field!("OWNER", owner),
    field!("ENDED", ended_at),
    field!("NAME", name),
];

#[derive(Serialize)]
struct Blob {
    digest: Digest,
    bytes: u64,
}

const COLUMNS: &[Column<BlobStat>] =
    &[field!("digest", digest), field!("bytes", bytes), field!("name", name), field!("media type", media_type)];

pub async fn run(session: &Session, verb: Verb) -> CommandResult {
    let format = session.global.format;
    match verb {
        Verb::Put { file } => {
            let (digest, bytes) = session.client.upload(&file, Keep::UntilDeleted).await?;
            if format.is_json() {
                output::json(&Blob { digest, bytes });
            } else {
                output::out(&format!("{digest}\n"));
            }
        }
        Verb::Get { digest, file } => {
            let digest = parse(&digest)?;
            let bytes = session.client.get_blob(&digest, &file).await?;
            if format.is_json() {
                output::json(&Blob { digest, bytes });
            }
        }
        Verb::List { digest: Some(digest), .. } => {
            let digest = parse(&digest)?;
            let Some(blob) = session.client.stat_blob(digest).await? else {
                return Err(Failure::not_found(format!("blob {digest} not found in this project")));
            };
            output::object(format, &blob, COLUMNS);
        }
        Verb::List { digest: None, by_job: false, mut job, unused, limit, all } => {
            if let Some(job) = &mut job {
                *job = ids::JOB.find(&session.client, job).await?;
            }
            let path = path("/v1/blobs", &[("job", job), ("unused", unused.then(|| "true".into()))]);
            return session.print_list(&path, if all { usize::MAX } else { limit }, LIST).await;
        }
        Verb::List { digest: None, by_job: true, limit, .. } => {
            let mut usage: Usage = session.client.get("/v1/blobs/usage").await?;
            usage.jobs.truncate(limit);
            if format.is_table() {
                let total = readable::bytes(usage.bytes);
                let unused = readable::bytes(usage.unused_bytes);
                output::out(&format!("{total} in files, of which {unused} in uploads that no job holds\n"));
            }
            output::list(format, &usage, &usage.jobs, USAGE);
            output::hint(format, "free space with `forge job delete ID`, or see `forge blob list --unused`");
        }
        Verb::Delete { digests } => {
            let digests: Vec<Digest> = digests.iter().map(|digest| parse(digest)).collect::<Result<_, _>>()?;
            confirm(session.global.yes, &format!("Delete {}", counted(digests.len() as u64, "blob")))?;
            for digest in digests {
                deletion::delete(session, "blobs", &digest.to_string()).await?;
            }
        }
    }
    Ok(0)
}

fn parse(text: &str) -> Result<Digest, Failure> {
    text.parse().map_err(|_| {
        Failure::usage(format!("invalid digest `{text}`; expected `blake3:` followed by 64 lowercase hex digits"))
    })
}
