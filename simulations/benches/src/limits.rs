//! Hardware baselines, measured without the hub: fdatasync, QUIC streams between two processes, single-CPU BLAKE3.

use anyhow::{Context, Result, anyhow};
use forge_event::digest::{hex, unhex};
use forge_local_cluster::{Executable, Process};
use forge_network::{Identity, bind_endpoint};
use futures::future::try_join_all;
use hdrhistogram::Histogram;
use quinn::{Connection, EndpointConfig, TransportConfig, VarInt};
use serde_json::{Value, json};
use std::fs::File;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt;

const ALPN: &[u8] = b"forge-bench/1";
const LOCALHOST: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
/// How long fdatasync is measured. Shorter measurements vary by up to 50%.
const SYNCS_FOR: Duration = Duration::from_millis(500);
const SYNC_PAGES: u64 = 256;
const SYNC_BYTES: usize = 4096;
/// Connection count and concurrent streams per connection, modelled on a busy hub with eight agents.
const CONNECTIONS: usize = 8;
const CONCURRENT_STREAMS: usize = 64;
/// Concurrent streams per connection when there are many connections, modelled on a large fleet of busy agents.
const CONCURRENT_STREAMS_MIN: usize = 16;
/// Size of a request and of its response.
const STREAM_BYTES: usize = 64;
const STREAMS_FOR: Duration = Duration::from_millis(1500);
const HASH_FOR: Duration = Duration::from_millis(300);
const HASH_BYTES: usize = 1 << 20;
const WAIT: Duration = Duration::from_secs(10);

/// Baseline performance of this machine.
#[derive(Clone, Copy, Debug, Default)]
pub struct Limits {
    pub fdatasync_us_p50: u64,
    /// Client-opened bidirectional streams, 64 bytes each way, loopback, TLS 1.3, two processes.
    pub quic_streams_per_s: u64,
    /// Measured on one CPU.
    pub blake3_bytes_per_s: u64,
}

impl Limits {
    /// Measures the disk that holds `dir`, the loopback network and one CPU.
    ///
    /// # Errors
    /// Fails if a disk or network operation fails.
    pub async fn measure(dir: &Path) -> Result<Limits> {
        Ok(Limits {
            fdatasync_us_p50: fdatasync_us(&dir.join("fdatasync"))?,
            quic_streams_per_s: quic_streams(dir, CONNECTIONS).await?,
            blake3_bytes_per_s: blake3_bytes(),
        })
    }

    pub fn to_json(self) -> Value {
        json!({
            "fdatasync_us_p50": self.fdatasync_us_p50,
            "quic_streams_per_s": self.quic_streams_per_s,
            "blake3_bytes_per_s": self.blake3_bytes_per_s,
        })
    }
}

/// Median time to overwrite a page of a preallocated file and sync it, as the log does.
fn fdatasync_us(path: &Path) -> Result<u64> {
    let mut file = File::create(path).context("creating the fdatasync test file")?;
    let page = [7u8; SYNC_BYTES];
    for _ in 0..SYNC_PAGES {
        file.write_all(&page).context("writing")?;
    }
    file.sync_all().context("syncing")?;
    let mut took: Histogram<u64> = Histogram::new(3)?;
    let start = Instant::now();
    for at in (0..SYNC_PAGES).cycle() {
        let started = Instant::now();
        file.write_all_at(&page, at * SYNC_BYTES as u64).and_then(|()| file.sync_data()).context("syncing")?;
        took.record(started.elapsed().as_micros() as u64)?;
        if start.elapsed() >= SYNCS_FOR {
            break;
        }
    }
    std::fs::remove_file(path).context("removing the file")?;
    Ok(took.value_at_quantile(0.5))
}

fn blake3_bytes() -> u64 {
    let buffer = vec![0x5a; HASH_BYTES];
    let mut hashed = 0u64;
    let mut last = [0u8; 32];
    let started = Instant::now();
    while started.elapsed() < HASH_FOR {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&last).update(&buffer);
        last = *hasher.finalize().as_bytes();
        hashed += HASH_BYTES as u64;
    }
    (hashed as f64 / started.elapsed().as_secs_f64()) as u64
}

/// Measures streams per second like [`Limits::quic_streams_per_s`], but over `connection_count` connections.
///
/// # Errors
/// Fails if a network operation fails.
pub async fn quic_streams(dir: &Path, connection_count: usize) -> Result<u64> {
    let mut server = Process::start(&Executable::current()?, &["run-echo"], dir)?;
    let ready = server.read(WAIT).await?;
    let address: SocketAddr =
        ready["address"].as_str().unwrap_or_default().parse().context("invalid server address")?;
    let pin = ready["public_key"].as_str().and_then(unhex::<32>).ok_or_else(|| anyhow!("missing server key"))?;
    let mut config = Identity::generate().client_config(ALPN, &[pin]);
    config.transport_config(Arc::new(transport()));
    let endpoint = bind_endpoint(LOCALHOST, EndpointConfig::default(), None).context("opening a socket")?;
    let mut connections = Vec::new();
    for _ in 0..connection_count {
        connections.push(endpoint.connect_with(config.clone(), address, "forge")?.await?);
    }
    let started = Instant::now();
    let concurrency =
        (CONNECTIONS * CONCURRENT_STREAMS / connection_count).clamp(CONCURRENT_STREAMS_MIN, CONCURRENT_STREAMS);
    let streams = connections.iter().flat_map(|c| (0..concurrency).map(move |_| c.clone()));
    let tasks = streams.map(|c| async move { tokio::spawn(exchange(c, started + STREAMS_FOR)).await? });
    let done: u64 = try_join_all(tasks).await?.into_iter().sum();
    let seconds = started.elapsed().as_secs_f64();
    endpoint.close(VarInt::from_u32(0), b"done");
    Ok((done as f64 / seconds) as u64)
}

/// Opens streams sequentially until `end`, and returns how many completed.
async fn exchange(connection: Connection, end: Instant) -> Result<u64> {
    let mut done = 0;
    while Instant::now() < end {
        let (mut send, mut recv) = connection.open_bi().await?;
        send.write_all(&[1; STREAM_BYTES]).await?;
        send.finish()?;
        recv.read_to_end(STREAM_BYTES).await?;
        done += 1;
    }
    Ok(done)
}

/// Runs a QUIC echo server until stdin is closed.
///
/// # Errors
/// Fails if the socket cannot be bound.
pub async fn echo() -> Result<()> {
    let identity = Identity::generate();
    let mut config = identity.server_config(&[ALPN]);
    config.transport_config(Arc::new(transport()));
    let endpoint = bind_endpoint(LOCALHOST, EndpointConfig::default(), Some(config)).context("listening")?;
    let address = endpoint.local_addr().context("listening")?;
    println!("{}", json!({"address": address.to_string(), "public_key": hex(&identity.public_key())}));
    let accepting = async {
        while let Some(incoming) = endpoint.accept().await {
            tokio::spawn(async move {
                if let Ok(connection) = incoming.await {
                    echo_streams(connection).await;
                }
            });
        }
    };
    let mut input = Vec::new();
    let mut stdin = tokio::io::stdin();
    tokio::select! { biased;
        _ = stdin.read_to_end(&mut input) => {}
        () = accepting => {}
    }
    Ok(())
}

async fn echo_streams(connection: Connection) {
    while let Ok((mut send, mut recv)) = connection.accept_bi().await {
        tokio::spawn(async move {
            let Ok(bytes) = recv.read_to_end(STREAM_BYTES).await else { return };
            // Errors are expected here, because the client ends the measurement by closing the connection with streams
            // still open.
            if send.write_all(&bytes).await.is_ok() {
                let _ = send.finish();
            }
        });
    }
}

fn transport() -> TransportConfig {
    let mut transport = TransportConfig::default();
    transport.max_concurrent_bidi_streams(VarInt::from_u32(4 * CONCURRENT_STREAMS as u32));
    transport
}
