//! Tests of the tracking of connections.

use super::*;
use crate::ingress::LimitsConfig;
use futures::StreamExt;
use std::net::Ipv4Addr;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

#[tokio::test]
async fn unread_response_counts_as_waiting_despite_other_requests() {
    let connections = Connections::new(RestLimits::of(&LimitsConfig::default(), 100));
    let connection = connections.register(Ipv4Addr::LOCALHOST.into()).expect("below the limit");
    let body = TrackedBody::new(Body::from("a response"), Some(BusyGuard::new(connection.clone())));
    let part = Body::new(body).into_data_stream().next().await.expect("one chunk").expect("read chunk");
    assert_eq!(part, "a response");
    let later = Instant::now() + UNAUTHENTICATED_TIMEOUT;
    let is_late = || connection.waiting_time(later).is_some_and(|time| time >= UNAUTHENTICATED_TIMEOUT);
    drop(BusyGuard::new(connection.clone()));
    assert!(is_late(), "another request has completed");
    let _other = BusyGuard::new(connection.clone());
    assert!(is_late(), "another request is being handled");
    drop(part);
    assert_eq!(connection.waiting_time(later), None, "the response was sent, and the server is busy");
}

#[tokio::test]
async fn client_that_keeps_reading_a_large_chunk_is_not_kept_waiting_for() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("listen");
    let _client = TcpStream::connect(listener.local_addr().expect("an address")).await.expect("connect");
    let (tcp, _) = listener.accept().await.expect("accept");
    let connections = Connections::new(RestLimits::of(&LimitsConfig::default(), 100));
    let (mut stream, _) = connections.accept(tcp, ()).await.expect("below the limit");
    let connection = stream.connection.clone();
    let _unsent = Part::track(Bytes::from_static(b"a large chunk"), &connection);
    let ready_at = connection.waiting_since();

    stream.write_all(&[0; PROGRESS_BYTES]).await.expect("write");
    assert_eq!(connection.waiting_since(), ready_at, "an anonymous client gains no time");
    connection.set_authenticated();
    stream.write_all(&[0; PROGRESS_BYTES - 1]).await.expect("write");
    assert_eq!(connection.waiting_since(), ready_at, "a few bytes gain no time");
    stream.write_all(&[0]).await.expect("write");
    assert!(connection.waiting_since() > ready_at);
    #[cfg(target_os = "linux")]
    assert_eq!(socket2::SockRef::from(&stream.tcp).tcp_notsent_lowat().expect("the option"), UNSENT_BYTES_MAX);
}

#[tokio::test(start_paused = true)]
async fn candidate_for_eviction_is_spared_once_it_is_used() {
    // With 1,024 file descriptors, one address may have 256 connections. At that limit, the four that have been
    // idle longest (256 / `CANDIDATES_DIVISOR`) are listed for eviction.
    let connections = Connections::new(RestLimits::of(&LimitsConfig::default(), 1024));
    let open = || connections.register(Ipv4Addr::LOCALHOST.into()).expect("there is room");
    let idle = Vec::from_iter((0..256).map(|_| open()));
    idle.iter().for_each(|connection| connection.set_authenticated());
    tokio::time::advance(Duration::from_secs(1)).await;
    open();
    drop(BusyGuard::new(idle[1].clone()));
    open();
    assert_eq!(Vec::from_iter(idle.iter().filter(|c| c.close.is_cancelled()).map(|c| c.number)), [0, 2]);
}

#[tokio::test(start_paused = true)]
async fn new_connections_replace_idle_ones_but_a_flood_does_not() {
    // With 64 file descriptors, the node allows 32 connections, of which one address may have 16.
    let connections = Connections::new(RestLimits::of(&LimitsConfig::default(), 64));
    let open = |count| {
        Vec::from_iter((0..count).map(|_| connections.register(Ipv4Addr::LOCALHOST.into()).expect("there is room")))
    };
    let closed_count = |all: &[Arc<Connection>]| all.iter().filter(|c| c.close.is_cancelled()).count();
    let idle = open(16);
    idle.iter().for_each(|connection| connection.set_authenticated());
    tokio::time::advance(Duration::from_secs(1)).await;
    let new = open(5);
    assert_eq!((closed_count(&idle), closed_count(&new)), (5, 0));
    open(30);
    assert_eq!((closed_count(&idle), closed_count(&new)), (5, 5));
}
