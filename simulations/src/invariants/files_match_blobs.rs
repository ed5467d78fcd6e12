//! Every blob in the state has a file on a majority of the nodes, not counting the copy that a rollback may have taken.
//! Once the cluster has been idle for long enough, each node has the files of exactly those blobs.

use super::{Invariant, Observation, ensure};

#[derive(Default)]
pub struct FilesMatchBlobs {
    rollback_count: usize,
}

impl Invariant for FilesMatchBlobs {
    fn name(&self) -> &'static str {
        "files_match_blobs"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::RolledBack { .. } => self.rollback_count += 1,
            Observation::BlobFiles { recorded, files, is_swept } => {
                for digest in *recorded {
                    let copies = files.iter().filter(|files| files.contains(digest)).count();
                    ensure(copies + self.rollback_count > files.len() / 2, || {
                        format!("blob {digest} has only {copies} copies")
                    })?;
                }
                if !*is_swept {
                    return Ok(());
                }
                for (node, files) in (1..).zip(*files) {
                    let extra = files.difference(recorded).count();
                    let missing = recorded.difference(files).count();
                    ensure(extra + missing == 0, || {
                        format!("n{node} has kept {extra} deleted blobs, and lacks {missing} recorded ones")
                    })?;
                }
            }
            _ => {}
        }
        Ok(())
    }
}
