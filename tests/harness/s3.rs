//! A real S3 server behind a proxy that counts presigned downloads and can delay a DELETE.

use crate::until::until_true;
use forge_hub::node::free_port::free_port;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// The only bucket.
const BUCKET: &str = "forge";
const ACCESS_KEY: &str = "forge-test";
const SECRET: &str = "a-secret-that-must-never-be-logged";

/// SeaweedFS with one bucket and one user, who may read, write and list objects.
pub struct S3Server {
    program: PathBuf,
    gateway: Option<Child>,
    _storage: Child,
    ports: Ports,
    url: String,
    proxy: JoinHandle<()>,
    state: Arc<ProxyState>,
    dir: TempDir,
    http: reqwest::Client,
}

/// State shared with the proxy.
#[derive(Default)]
struct ProxyState {
    /// Number of presigned GET requests.
    signed: AtomicUsize,
    /// If set, the next DELETE is signalled through the sender and then delayed.
    delay: Mutex<Option<(oneshot::Sender<()>, Duration)>>,
}

struct Ports {
    filer: u16,
    filer_grpc: u16,
    s3: u16,
    s3_grpc: u16,
}

impl S3Server {
    /// Starts a server, or skips the test and returns `None` if SeaweedFS is not installed.
    pub async fn start() -> Option<S3Server> {
        let program = crate::tool("weed")?;
        let dir = tempfile::tempdir().expect("a temporary directory");
        let user = serde_json::json!({"identities": [{"name": "forge",
            "credentials": [{"accessKey": ACCESS_KEY, "secretKey": SECRET}],
            "actions": ["Read", "Write", "List"]}]});
        std::fs::write(dir.path().join("users.json"), user.to_string()).expect("a file");
        let [master, master_grpc, volume, volume_grpc, filer, filer_grpc, s3, s3_grpc] = free_ports();
        let ports = Ports { filer, filer_grpc, s3, s3_grpc };
        let storage = run(
            &program,
            dir.path(),
            &format!(
                "server -dir={} -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.port={master} -master.port.grpc={master_grpc} \
             -volume.port={volume} -volume.port.grpc={volume_grpc} -volume.max=20 -volume.preStopSeconds=0 \
             -master.volumeSizeLimitMB=64 -filer -filer.port={filer} -filer.port.grpc={filer_grpc}",
                dir.path().display()
            ),
        );
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("a local address"));
        let state = Arc::<ProxyState>::default();
        let proxy = tokio::spawn(run_proxy(listener, s3, state.clone()));
        forge_network::install_crypto_provider();
        let http = reqwest::Client::new();
        let mut server = S3Server { program, gateway: None, _storage: storage, ports, url, proxy, state, dir, http };
        let filer = format!("http://127.0.0.1:{filer}");
        until_true("the filer accepts uploads", async || {
            let sent = server.http.put(format!("{filer}/ready")).body("ready").send().await;
            sent.is_ok_and(|response| response.status().is_success())
        })
        .await;
        let created = server.http.post(format!("{filer}/buckets/{BUCKET}/")).send().await.expect("a response");
        assert!(created.status().is_success(), "{created:?}");
        server.resume().await;
        Some(server)
    }

    /// Returns the `[blobs]` table for `node.toml`.
    pub fn settings(&self) -> String {
        // With `cache_bytes = 0`, a node evicts its local copies after a minute.
        format!("\n[blobs]\nendpoint = \"{}\"\nbucket = \"{BUCKET}\"\nprefix = \"a/b\"\ncache_bytes = 0\n", self.url)
    }

    /// Returns the credentials as environment variables.
    pub fn environment(&self) -> Vec<(String, String)> {
        let pairs = [("AWS_ACCESS_KEY_ID", ACCESS_KEY), ("AWS_SECRET_ACCESS_KEY", self.secret())];
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec()
    }

    pub fn secret(&self) -> &'static str {
        SECRET
    }

    /// Returns the server's base URL.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns the number of presigned GET requests so far.
    pub fn presigned_downloads(&self) -> usize {
        self.state.signed.load(Ordering::Relaxed)
    }

    /// Delays the next DELETE. The receiver resolves when that request arrives.
    pub fn delay_next_delete(&self, time: Duration) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        *self.state.delay.lock().expect("the lock is not poisoned") = Some((sender, time));
        receiver
    }

    /// Kills the S3 gateway. Stored objects are preserved.
    pub async fn kill(&mut self) {
        self.gateway.take().expect("the gateway is running").kill().await.expect("kill the gateway");
    }

    /// Starts or restarts the S3 gateway.
    pub async fn resume(&mut self) {
        let Ports { filer, filer_grpc, s3, s3_grpc, .. } = self.ports;
        let users = self.dir.path().join("users.json");
        self.gateway = Some(run(
            &self.program,
            self.dir.path(),
            &format!(
                "s3 -filer=127.0.0.1:{filer}.{filer_grpc} -ip.bind=127.0.0.1 -port={s3} -port.grpc={s3_grpc} \
             -port.iceberg=0 -port.lance=0 -config={} -iam=false -autoCreateBucket=false",
                users.display()
            ),
        ));
        until_true("the S3 server responds", async || {
            let response = self.http.get(&self.url).send().await;
            response.is_ok_and(|response| !response.status().is_server_error())
        })
        .await;
    }

    /// Returns the keys of all objects.
    pub async fn keys(&self) -> Vec<String> {
        let root = self.bucket_url();
        let mut objects = Vec::new();
        let mut pending = vec![String::new()];
        while let Some(dir) = pending.pop() {
            let url = format!("{root}{dir}/?limit=10000");
            let listing = self.http.get(url).header("accept", "application/json").send().await.expect("a response");
            let listing: serde_json::Value = listing.json().await.expect("a listing");
            for entry in listing["Entries"].as_array().into_iter().flatten() {
                let path = entry["FullPath"].as_str().expect("entries have paths");
                let path =
                    path.strip_prefix(&format!("/buckets/{BUCKET}")).expect("the path is in the bucket").to_owned();
                // This mode bit marks a directory.
                if entry["Mode"].as_u64().is_some_and(|mode| mode & (1 << 31) != 0) {
                    pending.push(path);
                } else {
                    objects.push(path);
                }
            }
        }
        objects
    }

    /// Returns the bucket's URL on the filer.
    fn bucket_url(&self) -> String {
        format!("http://127.0.0.1:{}/buckets/{BUCKET}", self.ports.filer)
    }

    /// Stores an object directly, bypassing the hub.
    pub async fn put(&self, key: &str, bytes: &[u8]) {
        let sent = self.http.put(format!("{}{key}", self.bucket_url())).body(bytes.to_vec()).send().await;
        let response = sent.expect("a response");
        assert!(response.status().is_success(), "{response:?}");
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        self.proxy.abort();
    }
}

fn run(program: &Path, dir: &Path, arguments: &str) -> Child {
    let mut command = Command::new(program);
    command.args(arguments.split_whitespace()).current_dir(dir).kill_on_drop(true);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.spawn().expect("the S3 server starts")
}

fn free_ports<const N: usize>() -> [u16; N] {
    std::array::from_fn(|_| free_port(Ipv4Addr::LOCALHOST.into()).expect("a port"))
}

/// Forwards all connections to the server.
async fn run_proxy(listener: TcpListener, to: u16, state: Arc<ProxyState>) {
    while let Ok((client, _)) = listener.accept().await {
        let state = state.clone();
        tokio::spawn(async move {
            let Ok(server) = TcpStream::connect((Ipv4Addr::LOCALHOST, to)).await else { return };
            let (mut from_client, mut to_client) = client.into_split();
            let (mut from_server, mut to_server) = server.into_split();
            let responses = tokio::spawn(async move {
                // Errors are ignored: both directions close together.
                let _ = tokio::io::copy(&mut from_server, &mut to_client).await;
            });
            let mut buffer = vec![0; 64 * 1024];
            while let Ok(count @ 1..) = from_client.read(&mut buffer).await {
                let line = String::from_utf8_lossy(&buffer[..count.min(2048)]);
                if line.starts_with("GET ") && line.contains("X-Amz-Signature=") {
                    state.signed.fetch_add(1, Ordering::Relaxed);
                }
                if line.starts_with("DELETE ") {
                    let delay = state.delay.lock().expect("the lock is not poisoned").take();
                    if let Some((sender, time)) = delay {
                        // The test may have stopped waiting.
                        let _ = sender.send(());
                        tokio::time::sleep(time).await;
                    }
                }
                if to_server.write_all(&buffer[..count]).await.is_err() {
                    break;
                }
            }
            drop(to_server);
            let _ = responses.await;
        });
    }
}
