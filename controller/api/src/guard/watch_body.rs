//! Encodes the events of a watch, and limits the memory of events that the client has not read.
//!
//! A watch queues references to objects. An object is copied only after memory is reserved for its event, and the reservation lasts until
//! the server has sent the event's last byte. tonic's encoder is not used, because its buffer keeps the size of the largest event for as
//! long as the watch is open.

mod frame_cache;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use http::HeaderMap;
use http_body_util::StreamBody;
use hyper::body::Frame;
use model::object;
use nodes::watch::event_object;
use proto::Message;
use proto::v1::Object;
use rpc::load::{self, Quota, Share};
use rpc::v1::WatchEvent;
use state::{Change, ChangeType, StoredObject};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tonic::body::Body;

use super::buffer_quota::{BYTES_MAX, CALLER_BYTES_MAX};
use frame_cache::FrameCache;

/// Maximum number of open watches of one user: 16 on each connection that the user may have.
const USER_WATCHES_MAX: usize = 16_384;
/// Maximum number of open watches of all users.
const ALL_WATCHES_MAX: usize = 2 * USER_WATCHES_MAX;
/// The unread events that each watch may have without using its user's quota. So small events never wait for other watches.
const WINDOW_BYTES: u32 = 16 << 10;
/// The memory of an event beside its object.
const EVENT_BYTES: usize = 256;
/// A connection that leaves a large event unread for this long is closed if other watches wait for its quota.
const STALL_TIME: Duration = Duration::from_secs(10);

pub(crate) type Events = BoxStream<'static, Result<QueuedEvent, Status>>;

/// An event whose object is not copied yet.
#[derive(Debug)]
pub(crate) struct QueuedEvent {
    pub(crate) revision: u64,
    pub(crate) content: EventContent,
    /// No further event is queued behind this one.
    pub(crate) is_last: bool,
}

/// The type and object of an event.
#[derive(Debug)]
pub(crate) enum EventContent {
    Bookmark,
    Changed(ChangeType, Change),
    /// An object that existed when the watch began.
    Listed(StoredObject),
    ListedEvent(Arc<Object>),
    /// A generated EndpointSlice, Endpoints object or Lease, and its `resourceVersion`.
    Generated(ChangeType, Arc<Object>, u64),
}

/// The limits that all watches share.
pub(crate) struct Limits {
    watches: Quota,
    unread_bytes: Quota,
    frames: Arc<FrameCache>,
}

/// Passes the events of a watch from its handler to the guard, bypassing tonic's encoder. The guard puts this slot into the request's
/// extensions.
#[derive(Clone, Default)]
pub(crate) struct EventStreamSlot(Arc<Mutex<Option<Events>>>);

/// The limits of one watch.
pub(crate) struct WatchLimiter {
    user: String,
    /// Closes the connection, which is the only way to take unsent bytes back from the server.
    close_connection: Arc<Notify>,
    window: Arc<Semaphore>,
    unread_bytes: Quota,
    frames: Arc<FrameCache>,
    _watch: Share,
}

/// The memory reserved for one unsent event.
struct EventReservation {
    _window: OwnedSemaphorePermit,
    /// For a large event: the task that holds its share of the quota.
    _quota: Option<AbortOnDropHandle<()>>,
}

impl QueuedEvent {
    pub(crate) fn new(revision: u64, content: EventContent) -> Self {
        Self {
            revision,
            content,
            is_last: false,
        }
    }

    /// Returns the approximate size of the encoded event.
    pub(crate) fn bytes(&self) -> usize {
        let object = match &self.content {
            EventContent::Bookmark => 0,
            EventContent::Changed(happened, change) => event_object(change, *happened).encoded_len(),
            EventContent::Listed(stored) => stored.encoded_bytes(),
            EventContent::ListedEvent(object) | EventContent::Generated(_, object, _) => object.encoded_len(),
        };
        EVENT_BYTES + object
    }

    pub(crate) fn into_event(self) -> WatchEvent {
        let at_version = |object: &Object, version: u64| {
            let mut object = object.clone();
            object::meta_mut(&mut object).resource_version = version.to_string();
            object
        };
        let (kind, object) = match self.content {
            EventContent::Bookmark => ("BOOKMARK", None),
            EventContent::Changed(happened, change) => {
                let object = at_version(event_object(&change, happened), change.revision);
                (happened.as_str(), Some(object))
            }
            EventContent::Listed(stored) => (ChangeType::Added.as_str(), Some(stored.object().into_owned())),
            EventContent::ListedEvent(object) => {
                (ChangeType::Added.as_str(), Some(Arc::unwrap_or_clone(object)))
            }
            EventContent::Generated(happened, object, version) => {
                (happened.as_str(), Some(at_version(&object, version)))
            }
        };
        WatchEvent {
            r#type: kind.to_owned(),
            revision: self.revision,
            object,
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            watches: Quota::new(USER_WATCHES_MAX, ALL_WATCHES_MAX),
            unread_bytes: Quota::new(CALLER_BYTES_MAX, BYTES_MAX),
            frames: Arc::default(),
        }
    }
}

impl Limits {
    /// Admits one more watch of a user.
    pub(crate) fn admit(&self, user: &str, dismissed: Arc<Notify>) -> Result<WatchLimiter, Status> {
        let watch = self.watches.try_acquire_one(user).ok_or_else(|| {
            Status::resource_exhausted(format!(
                "too many open watches: a controller allows {USER_WATCHES_MAX} for each user and {ALL_WATCHES_MAX} in total"
            ))
        })?;
        Ok(WatchLimiter {
            user: user.to_owned(),
            close_connection: dismissed,
            window: Arc::new(Semaphore::new(WINDOW_BYTES as usize)),
            unread_bytes: self.unread_bytes.clone(),
            frames: self.frames.clone(),
            _watch: watch,
        })
    }
}

impl EventStreamSlot {
    pub(crate) fn put(&self, events: Events) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(events);
    }

    pub(crate) fn take(&self) -> Option<Events> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl WatchLimiter {
    /// Returns the body of the gRPC response. No frame contains parts of two messages, and the last frame of each message holds its
    /// reservation.
    pub(crate) fn into_body(self, events: Events) -> Body {
        let frames = stream::unfold(Some((self, events, false)), |watch| async move {
            let (backlog, mut events, is_queue_empty) = watch?;
            if is_queue_empty {
                // Wait until the client has read all earlier events before more are queued, because queued events keep old versions of
                // objects alive.
                drop(backlog.acquire_window(WINDOW_BYTES).await);
            }
            let queued = match events.next().await {
                Some(Ok(queued)) => queued,
                Some(Err(status)) => return Some(([Some(trailers(&status)), None], None)),
                None => return Some(([Some(trailers(&Status::ok(""))), None], None)),
            };
            let (bytes, is_last) = (queued.bytes(), queued.is_last);
            let reservation = backlog.reserve(bytes).await;
            let frames = backlog
                .encode(queued, bytes, reservation)
                .map(|bytes| Some(Ok(Frame::data(bytes?))));
            Some((frames, Some((backlog, events, is_last))))
        });
        let frames = frames.flat_map(|frames| stream::iter(frames.into_iter().flatten()));
        Body::new(StreamBody::new(Box::pin(frames)))
    }

    /// A large message gets a separate frame for its last byte: the Kubernetes endpoint keeps the last frame until it has sent the event in
    /// its own format, and can free the rest.
    fn encode(&self, queued: QueuedEvent, bytes: usize, reservation: EventReservation) -> [Option<Bytes>; 2] {
        if bytes > WINDOW_BYTES as usize {
            let mut frame = encode_message(queued);
            let last = frame.split_off(frame.len() - 1);
            return [Some(frame.into()), Some(load::hold_until_sent(last, reservation))];
        }
        let frame = match &queued.content {
            EventContent::Changed(happened, change) => {
                let key = (queued.revision, change.kind(), *happened);
                self.frames.get_or_insert(key, || encode_message(queued).into())
            }
            _ => encode_message(queued).into(),
        };
        [Some(load::hold_until_sent(frame, reservation)), None]
    }

    async fn acquire_window(&self, bytes: u32) -> OwnedSemaphorePermit {
        let permit = self.window.clone().acquire_many_owned(bytes).await;
        permit.expect("the semaphore is never closed")
    }

    /// Reserves the memory for an event. An event that is larger than the window waits until it is the only unread one.
    async fn reserve(&self, bytes: usize) -> EventReservation {
        let small = u32::try_from(bytes).ok().filter(|bytes| *bytes <= WINDOW_BYTES);
        let window = self.acquire_window(small.unwrap_or(WINDOW_BYTES)).await;
        let quota = match small {
            Some(_) => None,
            None => {
                let share = self.unread_bytes.acquire(&self.user, bytes).await;
                let holding = tokio::spawn(disconnect_if_stalled(share, self.close_connection.clone()));
                Some(AbortOnDropHandle::new(holding))
            }
        };
        EventReservation {
            _window: window,
            _quota: quota,
        }
    }
}

/// Holds a share of the quota until the task is aborted. Closes the connection if other watches are waiting for the quota after
/// `STALL_TIME`.
async fn disconnect_if_stalled(share: Share, dismissed: Arc<Notify>) {
    loop {
        tokio::time::sleep(STALL_TIME).await;
        if share.is_contended() {
            dismissed.notify_one();
        }
    }
}

/// Encodes a length-prefixed message (gRPC, doc/PROTOCOL-HTTP2.md).
fn encode_message(queued: QueuedEvent) -> Vec<u8> {
    let message = queued.into_event().encode_to_vec();
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
    [&[0][..], &length.to_be_bytes(), &message].concat()
}

fn trailers(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use proto::v1::ConfigMap;
    use tokio::time::timeout;

    use super::*;

    /// A watch with an endless number of events of this size.
    fn watch(limits: &Limits, user: &str, bytes: usize, dismissed: &Arc<Notify>) -> Body {
        let object = Arc::new(object::from(ConfigMap {
            data: [("key".to_owned(), "x".repeat(bytes))].into(),
            ..ConfigMap::default()
        }));
        let events =
            stream::repeat_with(move || Ok(QueuedEvent::new(0, EventContent::ListedEvent(object.clone()))));
        limits
            .admit(user, dismissed.clone())
            .unwrap()
            .into_body(events.boxed())
    }

    /// Takes frames and keeps them, as a server does whose client does not read.
    async fn unread_frames(body: &mut Body) -> Vec<Bytes> {
        let mut frames = Vec::new();
        while let Ok(frame) = timeout(Duration::from_millis(1), body.frame()).await {
            frames.push(frame.unwrap().unwrap().into_data().unwrap());
        }
        frames
    }

    #[tokio::test(start_paused = true)]
    async fn unread_events_are_limited_for_each_watch_and_each_user() {
        let (limits, stalled, healthy) = (Limits::default(), Arc::default(), Arc::default());
        let mut unread = Vec::new();
        for _ in 0..70 {
            let mut body = watch(&limits, "ann", 1 << 20, &stalled);
            unread.push((unread_frames(&mut body).await, body));
        }
        let bytes: usize = unread.iter().flat_map(|(frames, _)| frames).map(Bytes::len).sum();
        assert!(
            (CALLER_BYTES_MAX - (2 << 20)..=CALLER_BYTES_MAX).contains(&bytes),
            "{bytes}"
        );

        let small = unread_frames(&mut watch(&limits, "ann", 1000, &healthy)).await;
        assert!((10..=16).contains(&small.len()), "{}", small.len());
        let mut other = watch(&limits, "bob", 1 << 20, &healthy);
        assert_eq!(unread_frames(&mut other).await.len(), 2);
        let kept = unread_frames(&mut other).await;
        assert_eq!(kept.len(), 2, "the next event follows when one is sent");

        assert!(timeout(STALL_TIME, stalled.notified()).await.is_ok());
        assert!(timeout(3 * STALL_TIME, healthy.notified()).await.is_err());
    }

    #[test]
    fn number_of_watches_is_limited_for_each_user() {
        let limits = Limits::default();
        let admit = |user| limits.admit(user, Arc::default());
        let mut open = Vec::from_iter((0..USER_WATCHES_MAX).map(|_| admit("ann").unwrap()));
        assert!(admit("ann").is_err() && admit("bob").is_ok());
        open.pop();
        assert!(admit("ann").is_ok());
    }
}
