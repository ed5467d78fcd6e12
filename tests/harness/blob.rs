//! Blob fixtures.

use crate::client::Client;
use crate::until::until;
use forge_adapters::npy::{Dtype, Header};
use reqwest::Method;

/// Uploads a blob under its `digest`, and retries while the cluster is unavailable.
///
/// # Panics
/// If the hub rejects the upload.
pub async fn put_blob(client: &Client, digest: &str, bytes: Vec<u8>) {
    let response = until("the upload gets a final response", async || {
        let response = client.try_send(Method::PUT, &format!("/v1/blobs/{digest}"), &[], Some(bytes.clone())).await;
        Some(response.expect("a response")).filter(|response| response.status != 503)
    });
    response.await.is(201);
}

/// Encodes an `f64` matrix in the format of `numpy.save`.
pub fn npy_matrix(rows: usize, columns: usize, entry: impl Fn(usize, usize) -> f64) -> Vec<u8> {
    let mut bytes = Header::c_order(Dtype::F64, &[rows as u64, columns as u64]).encode();
    let entries = (0..rows).flat_map(|row| (0..columns).map(move |column| (row, column)));
    bytes.extend(entries.flat_map(|(row, column)| entry(row, column).to_le_bytes()));
    bytes
}
