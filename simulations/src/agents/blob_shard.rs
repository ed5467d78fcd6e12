//! Computes a shard that reads and writes blobs, with the production kernel.

use crate::matrices::Volume;
use crate::rest::{Access, Caller};
use forge_adapters::volumes::stage::Marked;
use forge_api::{Code, Problem};
use forge_event::{Digest, FailureCode};
use forge_kernels::host::{Host, Stop};
use forge_kernels::volumes;
use forge_projections::adapter::{Blobs, Fault};
use forge_protocol::BlobAccess;
use std::cell::RefCell;
use std::collections::BTreeMap;

/// A shard's downloaded inputs, and the outputs that it has yet to upload.
#[derive(Default)]
struct ShardFiles {
    inputs: BTreeMap<Digest, Vec<u8>>,
    outputs: RefCell<Vec<Vec<u8>>>,
}

/// Downloads the inputs, runs the kernel and uploads the outputs. Returns the result, or the code of the failure.
pub(super) async fn run(
    mut caller: Caller,
    access: BlobAccess,
    volume: Volume,
    kind: String,
    payload: Vec<u8>,
) -> Result<Vec<u8>, FailureCode> {
    let code = |problem: Problem| match problem.code {
        Code::QuotaExceeded => FailureCode::BlobQuotaExceeded,
        _ => FailureCode::BlobUnreachable,
    };
    let mut files = ShardFiles::default();
    for grant in access.read {
        let bytes = caller.download(&Access::Signed(grant.query), grant.digest).await.map_err(code)?;
        files.inputs.insert(grant.digest, bytes);
    }
    let kernel = if kind == "blas" { forge_kernels::blas::run } else { forge_kernels::monte_carlo::run };
    let result = match Marked::decode(&payload) {
        Some(Marked { work, .. }) => volumes::run(work, &volume, &mut files, &kernel),
        None => kernel(&payload, &mut files),
    };
    let result = result.map_err(|stop| match stop {
        Stop::Failed { code, .. } => code,
        Stop::BadPayload | Stop::Cancelled => FailureCode::BadPayload,
    })?;
    let write = Access::Signed(access.write_query);
    for output in files.outputs.into_inner() {
        caller.upload(&write, output).await.map_err(code)?;
    }
    Ok(result)
}

impl ShardFiles {
    fn input(&self, digest: &Digest) -> Result<&[u8], Fault> {
        let input = self.inputs.get(digest).map(Vec::as_slice);
        input.ok_or_else(|| Fault::new(FailureCode::BlobNotGranted, format!("the shard has no access to {digest}")))
    }
}

impl Blobs for ShardFiles {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        Ok(self.input(digest)?.len() as u64)
    }

    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
        let part = self.input(digest)?.get(first as usize..first as usize + buffer.len());
        buffer.copy_from_slice(
            part.ok_or_else(|| Fault::new(FailureCode::BlobUnreadable, format!("{digest} is too short")))?,
        );
        Ok(())
    }

    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        let bytes = parts.collect::<Result<Vec<_>, _>>()?.concat();
        let stored = (Digest::of(&bytes), bytes.len() as u64);
        self.outputs.borrow_mut().push(bytes);
        Ok(stored)
    }
}

impl Host for ShardFiles {
    fn progress(&mut self, _: u64, _: u64) -> Result<(), Stop> {
        Ok(())
    }

    fn blobs(&self) -> &dyn Blobs {
        self
    }
}
