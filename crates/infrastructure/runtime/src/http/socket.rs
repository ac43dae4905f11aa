//! A socket wrapper that holds a connection permit for as long as the socket is open.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use prometheus::IntGauge;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;

/// The pool that a [`ConnectionPermit`] comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PermitKind {
    Regular,
    /// The server grants a few of these beyond its connection limit, so that it can still answer essential
    /// requests such as readiness probes.
    Overflow,
}

/// Counts one connection against the server's limit.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    _permit: OwnedSemaphorePermit,
    kind: PermitKind,
    open_connections: IntGauge,
}

impl ConnectionPermit {
    /// Increments `open_connections` until the permit is dropped.
    pub(super) fn new(permit: OwnedSemaphorePermit, kind: PermitKind, open_connections: IntGauge) -> Self {
        open_connections.inc();
        Self { _permit: permit, kind, open_connections }
    }

    pub(super) fn is_overflow(&self) -> bool {
        self.kind == PermitKind::Overflow
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.open_connections.dec();
    }
}

/// A stream with its permit. The permit survives protocol upgrades such as WebSocket.
#[derive(Debug)]
pub(super) struct Socket<S> {
    stream: S,
    _permit: ConnectionPermit,
}

impl<S> Socket<S> {
    pub(super) fn new(stream: S, permit: ConnectionPermit) -> Self {
        Self { stream, _permit: permit }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Socket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Socket<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
