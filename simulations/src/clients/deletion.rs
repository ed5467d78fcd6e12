//! How clients fetch their outputs, and delete jobs and uploads whether or not they are still in use.

use super::{AckedRequest, Client, Response, pick};
use crate::invariants::Observation;
use crate::matrices::{self, Matrix};
use crate::rest::Access;
use forge_event::{BlobDeleted, Digest, JobDeleted, JobId};
use forge_projections::genesis::{ADMIN_KEY, PROJECT};

impl Client {
    /// Deletes one of the client's jobs, with the details that a node has read from its state or its projection.
    pub(super) async fn delete_job(&mut self, acked: &[AckedRequest]) {
        let Some(one) = pick(&mut self.rng, acked) else { return };
        let job = JobId::from_event(one.index);
        let Some(ended_at) = self.read_job(job).await.map(|job| job.ended_at) else { return };
        // Request the deletion even if the job is unfinished. The REST handler would refuse to, but the rules must
        // reject it themselves.
        let deleted = JobDeleted { project: PROJECT, job, ended_at: ended_at.unwrap_or_default() };
        match self.send(&format!("delete {}", one.name), &deleted.into()).await {
            Response::Done(_) => drop(self.read_job(job).await),
            Response::Rejected => self.trace.count_workload("job deletion rejected"),
        }
    }

    /// Deletes a matrix, which any client may have uploaded or may be about to use.
    pub(super) async fn delete_upload(&mut self, number: u64) {
        let digest = Matrix(self.rng.below(matrices::COUNT)).digest();
        let is_in_use = self.oracle.read(|world| world.tenants.blobs().referrers(PROJECT, &digest).next().is_some());
        let name = format!("c{} delete blob {number}", self.number);
        let response = self.send(&name, &BlobDeleted { project: PROJECT, digest }.into()).await;
        if is_in_use && matches!(response, Response::Rejected) {
            self.trace.count_workload("deletion of an input rejected");
        }
    }

    /// Downloads the factor of a matrix, if some job has computed it and has not been deleted.
    pub(super) async fn fetch_output(&mut self, matrix: Matrix) {
        let digest = Digest::of(&matrix.factor_file());
        if let Ok(bytes) = self.caller().download(&Access::Key(ADMIN_KEY), digest).await {
            self.trace.count_workload("output downloaded");
            self.oracle.observe(&Observation::Downloaded { digest, bytes: &bytes });
        }
    }
}
