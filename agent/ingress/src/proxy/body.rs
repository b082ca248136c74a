//! Streams bodies between clients and backends, and detects inactivity.
//!
//! A frame is read only when the receiver can accept it, so no body is buffered whole.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::Version;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

/// The time of the last activity.
#[derive(Debug)]
pub(super) struct Activity {
    since: Instant,
    /// Milliseconds after `since`.
    last: AtomicU64,
    /// When writes began to block, in milliseconds after `since` plus one; 0 if they do not block.
    blocked_since: AtomicU64,
}

impl Activity {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            since: Instant::now(),
            last: AtomicU64::new(0),
            blocked_since: AtomicU64::new(0),
        })
    }

    fn now(&self) -> u64 {
        u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    pub(super) fn touch(&self) {
        self.last.store(self.now(), Ordering::Relaxed);
    }

    fn time(&self, millis: u64) -> Instant {
        self.since + Duration::from_millis(millis)
    }

    fn last(&self) -> Instant {
        self.time(self.last.load(Ordering::Relaxed))
    }

    /// Returns after this long without activity.
    pub(super) async fn idle_for(&self, duration: Duration) {
        loop {
            let end = self.last() + duration;
            if end <= Instant::now() {
                return;
            }
            sleep_until(end).await;
        }
    }

    /// Returns when writes have been blocked for this long.
    pub(super) async fn write_blocked_for(&self, duration: Duration) {
        loop {
            let end = match self.blocked_since.load(Ordering::Relaxed) {
                0 => Instant::now() + duration,
                since => self.time(since - 1) + duration,
            };
            if end <= Instant::now() {
                return;
            }
            sleep_until(end).await;
        }
    }
}

/// A stream that records its activity in a [`Activity`].
pub(super) struct TrackedStream<T> {
    inner: T,
    activity: Arc<Activity>,
}

impl<T> TrackedStream<T> {
    pub(super) fn new(inner: T, pulse: Arc<Activity>) -> Self {
        Self {
            inner,
            activity: pulse,
        }
    }

    fn record_write(&self, poll: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        match &poll {
            Poll::Ready(_) => {
                self.activity.touch();
                self.activity.blocked_since.store(0, Ordering::Relaxed);
            }
            Poll::Pending => {
                let stuck = &self.activity.blocked_since;
                if stuck.load(Ordering::Relaxed) == 0 {
                    stuck.store(self.activity.now().saturating_add(1), Ordering::Relaxed);
                }
            }
        }
        poll
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for TrackedStream<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.inner).poll_read(context, buffer);
        if read.is_ready() {
            self.activity.touch();
        }
        read
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for TrackedStream<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write(context, bytes);
        self.record_write(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write_vectored(context, parts);
        self.record_write(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

/// Why a body was aborted.
#[derive(Debug, thiserror::Error)]
pub(super) enum BodyError {
    /// The body exceeds the limit of the Ingress.
    #[error("the body is too large")]
    TooLarge,
    /// The inactivity timeout expired.
    #[error("the idle timeout expired")]
    IdleTimeout,
    /// The peer reset an HTTP/2 stream before END_STREAM.
    #[error("the stream was reset before the end of the body")]
    Truncated,
    /// A later attempt sends the body.
    #[error("the request is sent again")]
    Superseded,
    /// The connection failed.
    #[error(transparent)]
    Connection(#[from] hyper::Error),
}

/// A forwarded body, or a text that the proxy generates.
pub(super) struct ProxyBody {
    source: Source,
    /// Bytes that remain until the size limit.
    left: Option<u64>,
    /// A guard that is dropped with the body.
    _guard: Option<Box<dyn Send>>,
}

enum Source {
    Generated(Option<Bytes>),
    Forwarded(ForwardedBody),
}

struct ForwardedBody {
    body: Incoming,
    version: Version,
    /// Shared by the request and its response: a stream is silent only if no data moves in either direction.
    activity: Arc<Activity>,
    idle_timeout: Duration,
    timer: Option<Pin<Box<Sleep>>>,
}

impl ForwardedBody {
    fn poll_frame(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Frame<Bytes>>, BodyError>> {
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) else {
            let idle_timeout = self.idle_timeout;
            let timer = self
                .timer
                .get_or_insert_with(|| Box::pin(tokio::time::sleep(idle_timeout)));
            loop {
                ready!(timer.as_mut().poll(context));
                let end = self.activity.last() + idle_timeout;
                if end <= Instant::now() {
                    return Poll::Ready(Err(BodyError::IdleTimeout));
                }
                timer.as_mut().reset(end);
            }
        };
        self.timer = None;
        self.activity.touch();
        // hyper reports RST_STREAM with NO_ERROR as a regular end. Forwarding that would present a partial body as complete.
        if frame.is_none() && self.version == Version::HTTP_2 && !self.body.is_end_stream() {
            return Poll::Ready(Err(BodyError::Truncated));
        }
        Poll::Ready(Ok(frame.transpose()?))
    }
}

impl ProxyBody {
    /// Forwards a body that arrives in this HTTP version. It fails after the idle timeout passes without activity.
    pub(super) fn forwarded(
        body: Incoming,
        version: Version,
        pulse: Arc<Activity>,
        silence: Duration,
    ) -> Self {
        Self {
            source: Source::Forwarded(ForwardedBody {
                body,
                version,
                activity: pulse,
                idle_timeout: silence,
                timer: None,
            }),
            ..Self::text("")
        }
    }

    pub(super) fn text(text: &str) -> Self {
        Self {
            source: Source::Generated(
                Some(Bytes::copy_from_slice(text.as_bytes())).filter(|text| !text.is_empty()),
            ),
            left: None,
            _guard: None,
        }
    }

    /// Fails with [`BodyError::TooLarge`] above this many bytes.
    pub(super) fn with_limit(mut self, bytes: Option<u64>) -> Self {
        self.left = bytes;
        self
    }

    /// Keeps a value alive until the body is dropped.
    pub(super) fn with_guard(mut self, value: impl Send + 'static) -> Self {
        self._guard = Some(Box::new(value));
        self
    }
}

impl Body for ProxyBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = &mut *self;
        let body = match &mut this.source {
            Source::Generated(text) => return Poll::Ready(text.take().map(|text| Ok(Frame::data(text)))),
            Source::Forwarded(body) => body,
        };
        let Some(frame) = ready!(body.poll_frame(context))? else {
            return Poll::Ready(None);
        };
        if let (Some(left), Some(data)) = (&mut this.left, frame.data_ref()) {
            match left.checked_sub(data.len() as u64) {
                Some(rest) => *left = rest,
                None => return Poll::Ready(Some(Err(BodyError::TooLarge))),
            }
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        match &self.source {
            Source::Generated(text) => text.is_none(),
            Source::Forwarded(forwarded) => forwarded.body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            Source::Generated(text) => {
                SizeHint::with_exact(text.as_ref().map_or(0, |text| text.len() as u64))
            }
            Source::Forwarded(forwarded) => forwarded.body.size_hint(),
        }
    }
}
