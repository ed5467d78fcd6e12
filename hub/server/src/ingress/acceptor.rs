//! Accepts connections with TLS and, on a node that serves plain HTTP, also without.
//!
//! Browsers and `curl` can then use a local node without a certificate, while our clients still authenticate it.

use super::RestTls;
use super::connections::{Connections, Stream};
use axum_server::accept::Accept;
use axum_server::tls_rustls::RustlsAcceptor;
use futures::future::BoxFuture;
use std::io;
use tokio::net::TcpStream;
use tokio_util::either::Either;

/// The first byte of a TLS connection. No HTTP method starts with it.
const HANDSHAKE: u8 = 0x16;

/// Admits a TCP connection to the REST server, and performs its TLS handshake if it has one.
#[derive(Clone)]
pub struct Acceptor {
    pub connections: Connections,
    pub tls: Option<RestTls>,
    pub is_plain: bool,
}

impl<S: Send + 'static> Accept<TcpStream, S> for Acceptor {
    type Stream = Either<Stream, <RustlsAcceptor as Accept<Stream, ()>>::Stream>;
    type Service = <Connections as Accept<TcpStream, S>>::Service;
    type Future = BoxFuture<'static, io::Result<(Self::Stream, Self::Service)>>;

    /// Accepts a connection with TLS or, if that is allowed and its first byte starts no TLS handshake, without.
    fn accept(&self, tcp: TcpStream, service: S) -> Self::Future {
        let accepted = self.connections.accept(tcp, service);
        let tls = self.tls.clone();
        let allows_plain = self.is_plain;
        Box::pin(async move {
            let (mut stream, service) = accepted.await?;
            if allows_plain && stream.peek().await? != HANDSHAKE {
                return Ok((Either::Left(stream), service));
            }
            let (stream, _) = RustlsAcceptor::new(tls.ok_or(io::ErrorKind::Unsupported)?.0).accept(stream, ()).await?;
            Ok((Either::Right(stream), service))
        })
    }
}
