//! `s3://` URLs. The endpoint and the credentials come from the `AWS_*` variables or an instance role.

use super::{IDLE_TIMEOUT, RemoteFile, causes};
use crate::terminal::fail::{Failure, OTHER};
use anyhow::{anyhow, ensure};
use forge_tasks::command::TREE_ENTRIES_MAX;
use futures::{StreamExt, TryStreamExt};
use object_store::aws::AmazonS3Builder;
use object_store::buffered::BufWriter;
use object_store::path::Path as Key;
use object_store::{ClientOptions, Error, GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt, RetryConfig};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::io::AsyncWriteExt;

pub const SCHEME: &str = "s3://";
/// Size of each part of a multipart upload. S3 allows 10,000 parts, which at this size is enough for the largest blob.
const PART_BYTES: usize = 8 << 20;
/// Timeout for a response. It includes sending a part, over a slow uplink that several uploads share.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(600);

/// One client per bucket name, so that the rows of a table share connections and temporary credentials.
static STORES: Mutex<BTreeMap<String, Arc<dyn ObjectStore>>> = Mutex::new(BTreeMap::new());

/// An object or a prefix in a bucket.
pub struct Bucket {
    url: String,
    store: Arc<dyn ObjectStore>,
    key: Key,
}

/// Converts a bucket's error into a failure, with advice that depends on whether AWS credentials are set.
fn failure(url: &str, error: impl Into<anyhow::Error>) -> Failure {
    let fix = match std::env::var_os("AWS_ACCESS_KEY_ID") {
        Some(_) => "check the path, the key's permissions, AWS_REGION and AWS_ENDPOINT_URL",
        None => {
            "run `eval \"$(aws configure export-credentials --format env)\"`, or set AWS_SKIP_SIGNATURE=true for a public bucket"
        }
    };
    Failure::new(OTHER, "bucket_failed", format!("{url}: {}", causes(&error.into()))).with_fix(fix)
}

/// Returns the HTTP client options for S3: our defaults, overridden by environment variables such as `AWS_PROXY_URL`.
fn client_options() -> ClientOptions {
    let defaults =
        ClientOptions::new().with_allow_http(true).with_timeout_disabled().with_read_timeout(RESPONSE_TIMEOUT);
    let settings_from_environment = std::env::vars_os().filter_map(|(name, value)| {
        let setting = name.to_str()?.strip_prefix("AWS_")?.to_lowercase();
        Some((setting.parse().ok()?, value.into_string().ok()?))
    });
    settings_from_environment.fold(defaults, |options, (key, value)| options.with_config(key, value))
}

impl Bucket {
    /// Prepares access to an `s3://` URL, without sending a request.
    pub fn open(url: &str) -> Result<Bucket, Failure> {
        let location = url.trim_start_matches(SCHEME);
        let (name, key) = location.split_once('/').unwrap_or((location, ""));
        let is_valid_name = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
        let key = match Key::parse(key) {
            Ok(key) if is_valid_name => key,
            _ => return Err(Failure::usage(format!("`{url}` does not have the form s3://BUCKET/PATH"))),
        };
        let mut stores = STORES.lock().unwrap_or_else(PoisonError::into_inner);
        if !stores.contains_key(name) {
            let retry = RetryConfig { max_retries: 4, retry_timeout: IDLE_TIMEOUT, ..RetryConfig::default() };
            let store = AmazonS3Builder::from_env()
                .with_client_options(client_options())
                .with_retry(retry)
                .with_bucket_name(name)
                .build();
            stores.insert(name.into(), Arc::new(store.map_err(|error| failure(url, error))?));
        }
        Ok(Bucket { url: url.trim_end_matches('/').into(), store: stores[name].clone(), key })
    }

    /// Checks that the bucket exists and can be listed.
    pub async fn check(&self) -> Result<(), Failure> {
        self.store.list(Some(&self.key)).try_next().await.map(drop).map_err(|error| failure(&self.url, error))
    }

    /// Returns the object at the URL, or all objects below it if it is a prefix. See [`files`](super::url::files).
    pub(super) async fn files(&self) -> Result<Vec<(String, RemoteFile)>, Failure> {
        let to_remote_file = |ObjectMeta { location, e_tag, last_modified, .. }| {
            let subpath = location
                .as_ref()
                .strip_prefix(self.key.as_ref())
                .unwrap_or_default()
                .trim_start_matches('/')
                .to_owned();
            let store = self.store.clone();
            let name = format!("{}/{subpath}", self.url).trim_end_matches('/').to_owned();
            let version = e_tag.as_ref().map(|tag| format!("{name} {tag} {}", last_modified.timestamp()));
            let open = async move || {
                Ok(store.get_opts(&location, GetOptions::new().with_if_match(e_tag)).await?.into_stream())
            };
            (subpath, RemoteFile::new(name, version, open))
        };
        Ok(self.objects().await.map_err(|error| failure(&self.url, error))?.into_iter().map(to_remote_file).collect())
    }

    /// Returns the object with this exact key, or else all objects below it. Fails if there are none or too many.
    async fn objects(&self) -> anyhow::Result<Vec<ObjectMeta>> {
        if let Some(object) = self.find(&self.key).await? {
            return Ok(vec![object]);
        }
        let listed: Vec<ObjectMeta> = self.store.list(Some(&self.key)).take(TREE_ENTRIES_MAX + 1).try_collect().await?;
        ensure!(
            listed.len() <= TREE_ENTRIES_MAX,
            "the prefix has more than {TREE_ENTRIES_MAX} objects, which is the limit"
        );
        let mut objects = Vec::new();
        for object in listed {
            // Skip folder markers, which are empty objects whose keys end with a slash. The listing drops that slash,
            // so an empty object is a real file only if it can be found under its listed name.
            if object.size > 0 || self.find(&object.location).await?.is_some() {
                objects.push(object);
            }
        }
        ensure!(!objects.is_empty(), "no such object or prefix");
        Ok(objects)
    }

    /// Returns an object's metadata, or `None` if no object has this key.
    async fn find(&self, key: &Key) -> object_store::Result<Option<ObjectMeta>> {
        if key.as_ref().is_empty() {
            return Ok(None);
        }
        match self.store.head(key).await {
            Err(Error::NotFound { .. }) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Uploads `file` as the object `name` below this prefix. If that object already exists with different contents,
    /// the upload fails unless `may_replace` is set.
    pub async fn put(&self, name: &str, file: &Path, may_replace: bool) -> std::io::Result<()> {
        let upload = async {
            let key = Key::parse(format!("{}/{name}", self.key))?;
            if !may_replace && self.find(&key).await?.is_some() {
                let mut parts = self.store.get(&key).await?.into_stream();
                let mut existing = blake3::Hasher::new();
                while let Some(part) = parts.try_next().await? {
                    existing.update(&part);
                }
                let is_same = existing.finalize() == forge_client::hash_file(file)?.0;
                return if is_same {
                    Ok(())
                } else {
                    Err(anyhow!("the object already exists with different contents"))
                };
            }
            let mut reader = tokio::io::BufReader::with_capacity(PART_BYTES, tokio::fs::File::open(file).await?);
            let mut writer = BufWriter::with_capacity(self.store.clone(), key, PART_BYTES).with_max_concurrency(2);
            if let Err(error) = tokio::io::copy_buf(&mut reader, &mut writer).await {
                // Abort the upload, because the store charges for its parts until then. A failure to abort is ignored,
                // so that the original error is reported.
                let _ = writer.abort().await;
                return Err(anyhow::Error::from(error));
            }
            Ok(writer.shutdown().await?)
        };
        upload.await.map_err(|error| std::io::Error::other(causes(&error)))
    }
}
