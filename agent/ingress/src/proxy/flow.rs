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
pub(super) struct Pulse {
    since: Instant,
    /// Milliseconds after `since`.
    last: AtomicU64,
    /// When writes began to block, in milliseconds after `since` plus one; 0 if they do not block.
    stuck: AtomicU64,
}

impl Pulse {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            since: Instant::now(),
            last: AtomicU64::new(0),
            stuck: AtomicU64::new(0),
        })
    }

    fn now(&self) -> u64 {
        u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    pub(super) fn beat(&self) {
        self.last.store(self.now(), Ordering::Relaxed);
    }

    fn time(&self, millis: u64) -> Instant {
        self.since + Duration::from_millis(millis)
    }

    fn last(&self) -> Instant {
        self.time(self.last.load(Ordering::Relaxed))
    }

    /// Returns after this long without activity.
    pub(super) async fn silent(&self, most: Duration) {
        loop {
            let end = self.last() + most;
            if end <= Instant::now() {
                return;
            }
            sleep_until(end).await;
        }
    }

    /// Returns when writes have been blocked for this long.
    pub(super) async fn stuck(&self, most: Duration) {
        loop {
            let end = match self.stuck.load(Ordering::Relaxed) {
                0 => Instant::now() + most,
                since => self.time(since - 1) + most,
            };
            if end <= Instant::now() {
                return;
            }
            sleep_until(end).await;
        }
    }
}

/// A stream that records its activity in a [`Pulse`].
pub(super) struct Felt<T> {
    inner: T,
    pulse: Arc<Pulse>,
}

impl<T> Felt<T> {
    pub(super) fn new(inner: T, pulse: Arc<Pulse>) -> Self {
        Self { inner, pulse }
    }

    fn written(&self, poll: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        match &poll {
            Poll::Ready(_) => {
                self.pulse.beat();
                self.pulse.stuck.store(0, Ordering::Relaxed);
            }
            Poll::Pending => {
                let stuck = &self.pulse.stuck;
                if stuck.load(Ordering::Relaxed) == 0 {
                    stuck.store(self.pulse.now().saturating_add(1), Ordering::Relaxed);
                }
            }
        }
        poll
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Felt<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.inner).poll_read(context, buffer);
        if read.is_ready() {
            self.pulse.beat();
        }
        read
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Felt<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write(context, bytes);
        self.written(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write_vectored(context, parts);
        self.written(written)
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
pub(super) enum Cut {
    /// The body exceeds the limit of the Ingress.
    #[error("the body is too large")]
    TooLarge,
    /// The inactivity timeout expired.
    #[error("the idle timeout expired")]
    Silent,
    /// The peer reset an HTTP/2 stream before END_STREAM.
    #[error("the stream was reset before the end of the body")]
    Truncated,
    /// A later attempt sends the body.
    #[error("the request is sent again")]
    Superseded,
    /// The connection failed.
    #[error(transparent)]
    Broken(#[from] hyper::Error),
}

/// A forwarded body, or a text that the proxy generates.
pub(super) struct Flow {
    source: Source,
    /// Bytes that remain until the size limit.
    left: Option<u64>,
    /// A guard that is dropped with the body.
    _until_the_end: Option<Box<dyn Send>>,
}

enum Source {
    Own(Option<Bytes>),
    Other(Forwarded),
}

struct Forwarded {
    body: Incoming,
    version: Version,
    /// Shared by the request and its response: a stream is silent only if no data moves in either direction.
    pulse: Arc<Pulse>,
    silence: Duration,
    timer: Option<Pin<Box<Sleep>>>,
}

impl Forwarded {
    fn poll_frame(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Frame<Bytes>>, Cut>> {
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) else {
            let silence = self.silence;
            let timer = self
                .timer
                .get_or_insert_with(|| Box::pin(tokio::time::sleep(silence)));
            loop {
                ready!(timer.as_mut().poll(context));
                let end = self.pulse.last() + silence;
                if end <= Instant::now() {
                    return Poll::Ready(Err(Cut::Silent));
                }
                timer.as_mut().reset(end);
            }
        };
        self.timer = None;
        self.pulse.beat();
        // hyper reports RST_STREAM with NO_ERROR as a regular end. Forwarding that would present a partial body as complete.
        if frame.is_none() && self.version == Version::HTTP_2 && !self.body.is_end_stream() {
            return Poll::Ready(Err(Cut::Truncated));
        }
        Poll::Ready(Ok(frame.transpose()?))
    }
}

impl Flow {
    /// Forwards a body that arrives in this HTTP version. It fails after the idle timeout passes without activity.
    pub(super) fn of(body: Incoming, version: Version, pulse: Arc<Pulse>, silence: Duration) -> Self {
        Self {
            source: Source::Other(Forwarded {
                body,
                version,
                pulse,
                silence,
                timer: None,
            }),
            ..Self::text("")
        }
    }

    pub(super) fn text(text: &str) -> Self {
        Self {
            source: Source::Own(
                Some(Bytes::copy_from_slice(text.as_bytes())).filter(|text| !text.is_empty()),
            ),
            left: None,
            _until_the_end: None,
        }
    }

    /// Fails with [`Cut::TooLarge`] above this many bytes.
    pub(super) fn at_most(mut self, bytes: Option<u64>) -> Self {
        self.left = bytes;
        self
    }

    /// Keeps a value alive until the body is dropped.
    pub(super) fn with(mut self, value: impl Send + 'static) -> Self {
        self._until_the_end = Some(Box::new(value));
        self
    }
}

impl Body for Flow {
    type Data = Bytes;
    type Error = Cut;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Cut>>> {
        let this = &mut *self;
        let body = match &mut this.source {
            Source::Own(text) => return Poll::Ready(text.take().map(|text| Ok(Frame::data(text)))),
            Source::Other(body) => body,
        };
        let Some(frame) = ready!(body.poll_frame(context))? else {
            return Poll::Ready(None);
        };
        if let (Some(left), Some(data)) = (&mut this.left, frame.data_ref()) {
            match left.checked_sub(data.len() as u64) {
                Some(rest) => *left = rest,
                None => return Poll::Ready(Some(Err(Cut::TooLarge))),
            }
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        match &self.source {
            Source::Own(text) => text.is_none(),
            Source::Other(forwarded) => forwarded.body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            Source::Own(text) => SizeHint::with_exact(text.as_ref().map_or(0, |text| text.len() as u64)),
            Source::Other(forwarded) => forwarded.body.size_hint(),
        }
    }
}
