//! Finds an image in a registry, with the credentials that `docker login` or `podman login` has stored.

use super::Found;
use crate::remote::{IDLE_TIMEOUT, RemoteFile, unreadable};
use crate::terminal::fail::Failure;
use docker_credential::{DockerCredential, get_credential, get_podman_credential};
use oci_client::client::{ClientConfig, ClientProtocol};
use oci_client::errors::OciDistributionError;
use oci_client::manifest::{ImageIndexEntry, OciDescriptor, Platform};
use oci_client::secrets::RegistryAuth;
use oci_client::{Client, Reference};

/// Looks up an image for an architecture in its registry.
pub async fn find(image: &str, architecture: &str) -> Result<Found, Failure> {
    let reference: Reference =
        image.trim_start_matches("docker://").trim_start_matches("http://").parse().map_err(|error| {
            Failure::usage(format!("`--image {image}`: {error}"))
                .with_fix("name an image such as quay.io/biocontainers/samtools:1.21, or an archive")
        })?;
    let protocol = if image.starts_with("http://") { ClientProtocol::Http } else { ClientProtocol::Https };
    let registry = reference.registry();
    let mut found = pull(&reference, architecture, protocol).await;
    // If a registry on this machine is unreachable, try again without TLS, as Docker does.
    let is_unreachable =
        |error: &anyhow::Error| matches!(error.downcast_ref(), Some(OciDistributionError::RequestError(_)));
    if found.as_ref().is_err_and(is_unreachable)
        && matches!(registry.split(':').next(), Some("localhost" | "127.0.0.1"))
    {
        found = pull(&reference, architecture, ClientProtocol::Http).await;
    }
    found.map_err(|error| {
        let fix = if is_unreachable(&error) {
            "check that this machine can reach the registry; for one without TLS, start the name with http://".into()
        } else {
            format!("check the name and the tag; for a private image, run `docker login {registry}`")
        };
        unreadable(&format!("the image {reference}"), error).with_fix(fix)
    })
}

/// Fetches an image's manifest and configuration. Its layers are not downloaded yet.
async fn pull(reference: &Reference, architecture: &str, protocol: ClientProtocol) -> anyhow::Result<Found> {
    let wanted = format!("linux/{architecture}");
    let digest_for_platform = move |entries: &[ImageIndexEntry]| {
        let is_wanted = |platform: &Platform| format!("{}/{}", platform.os, platform.architecture) == wanted;
        entries.iter().find(|entry| entry.platform.as_ref().is_some_and(is_wanted)).map(|entry| entry.digest.clone())
    };
    let client = Client::try_from(ClientConfig {
        protocol,
        platform_resolver: Some(Box::new(digest_for_platform)),
        connect_timeout: Some(IDLE_TIMEOUT),
        read_timeout: Some(IDLE_TIMEOUT),
        ..ClientConfig::default()
    })?;
    let (manifest, digest, config) = client.pull_manifest_and_config(reference, &credentials(reference)).await?;
    let layer = |layer: OciDescriptor| {
        let client = client.clone();
        let reference = reference.clone();
        let digest = layer.digest.clone();
        // Request the layer by its digest alone. Its full descriptor can list URLs on other servers, which the registry
        // client would contact.
        let open = async move || Ok(client.pull_blob_stream(&reference, digest.as_str()).await?);
        RemoteFile::new(format!("layer {}", layer.digest), None, open).with_sha256(layer.digest.strip_prefix("sha256:"))
    };
    let name = format!("{}@{digest}", reference.whole().split('@').next().unwrap_or_default());
    Found::image(name, config.into(), manifest.layers.into_iter().map(layer).collect())
}

/// Returns the password that Docker or Podman has stored for an image's registry, or else anonymous access.
fn credentials(reference: &Reference) -> RegistryAuth {
    let registry = reference.registry();
    let server = if registry == "docker.io" { "https://index.docker.io/v1/" } else { registry };
    match get_credential(server).or_else(|_| get_podman_credential(registry)) {
        Ok(DockerCredential::UsernamePassword(user, password)) => RegistryAuth::Basic(user, password),
        _ => RegistryAuth::Anonymous,
    }
}
