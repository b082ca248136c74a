//! Watches: one line of JSON or one protobuf frame for each event, until the client disconnects.

mod events;
pub(crate) mod line_cache;

use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use http::{Response, StatusCode, Uri};
use http_body_util::StreamBody;
use hyper::body::Frame;
use model::object;
use proto::v1::Object;
use rpc::load;
use rpc::v1::{ListRequest, WatchEvent, WatchRequest};
use serde_json::Value;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::context::RequestContext;
use crate::encoding::{self, Encoding};
use crate::failure::{self, Failure};
use crate::path::Target;
use crate::query::Query;
use crate::response::{self, ResponseFormat};
use crate::{list, protobuf};
use events::{EncodedEvent, Events};
use line_cache::LineForm;

/// Rewrites the legacy path `/api/v1/watch/pods`, which the Ruby client still uses, to `/api/v1/pods?watch=true` (Kubernetes,
/// apiserver/pkg/endpoints/request/requestinfo.go). Returns none for other paths.
pub(crate) fn rewrite_legacy_path(uri: &Uri) -> Option<Uri> {
    let (version, rest) = uri.path().split_once("/watch/")?;
    if !matches!(
        Vec::from_iter(version.split('/'))[..],
        ["", "api", _] | ["", "apis", _, _]
    ) {
        return None;
    }
    let rest = rest.trim_end_matches('/');
    // A watch of one object becomes a watch with a name selector.
    let (all, one) = match rest.rsplit_once('/') {
        Some((all, name)) if rest.split('/').count() % 2 == 0 => {
            (all, format!("&fieldSelector=metadata.name={name}"))
        }
        _ => (rest, String::new()),
    };
    let query = uri.query().unwrap_or_default();
    if one.matches('&').count() > 1
        || (!one.is_empty() && !Query::parse(query).text("fieldSelector").is_empty())
    {
        return None; // the name is invalid, or one of two field selectors would be lost
    }
    format!("{version}/{all}?watch=true{one}&{query}").parse().ok()
}

/// The starting point of a watch, and the bookmarks that the client requested.
#[derive(Clone, Copy, Debug, PartialEq)]
struct WatchOptions {
    start: Start,
    /// Send a bookmark after the initial events.
    initial_end: bool,
    /// Send periodic bookmarks.
    bookmarks: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Start {
    /// Existing objects first, then changes.
    InitialEvents,
    /// Changes after this revision.
    Revision(u64),
    /// Only future changes.
    Now,
}

impl WatchOptions {
    fn parse(query: &Query) -> Result<Self, Failure> {
        let bookmarks = query.flag("allowWatchBookmarks")?;
        let revision = query.number("resourceVersion")?.unwrap_or_default();
        let initial = match query.text("sendInitialEvents") {
            "" => None,
            _ => Some(query.flag("sendInitialEvents")?),
        };
        match (initial, query.text("resourceVersionMatch")) {
            (None, "") | (Some(_), "NotOlderThan") => {}
            _ => {
                let message =
                    "resourceVersionMatch=NotOlderThan and sendInitialEvents belong together in a watch";
                return Err(failure::invalid(message));
            }
        }
        let start = match (initial, revision) {
            (Some(true), _) | (None, 0) => Start::InitialEvents,
            (Some(false), 0) => Start::Now,
            (_, revision) => Start::Revision(revision),
        };
        Ok(Self {
            start,
            initial_end: initial == Some(true),
            bookmarks,
        })
    }
}

/// An open watch.
struct OpenWatch {
    writer: Arc<EventWriter>,
    events: Events,
    end: Option<Instant>,
}

/// Converts the events of one watch to lines of JSON or to protobuf frames.
struct EventWriter {
    call: Arc<RequestContext>,
    target: Target,
    form: LineForm,
    wants_bookmarks: bool,
    /// The client waits for the bookmark that ends the initial events.
    awaits_initial_end: AtomicBool,
    /// As in Kubernetes, only the table of the first object has the column definitions.
    has_sent_columns: AtomicBool,
}

pub(crate) async fn serve_watch(
    call: &Arc<RequestContext>,
    target: &Target,
) -> Result<Response<Body>, Failure> {
    encoding::require_acceptable(call)?;
    let options = WatchOptions::parse(&call.query)?;
    let seconds = call
        .query
        .number("timeoutSeconds")?
        .filter(|seconds| *seconds > 0);
    let ListRequest {
        kind,
        namespace,
        label_selector,
        field_selector,
        ..
    } = list::list_request(call, target)?;
    let revision = match options.start {
        Start::InitialEvents => 0,
        Start::Revision(revision) => revision,
        Start::Now => {
            let one = ListRequest {
                limit: 1,
                ..list::list_request(call, target)?
            };
            list::fetch_page(call, target, one).await?.get_ref().revision
        }
    };
    let request = WatchRequest {
        kind,
        namespace,
        label_selector,
        field_selector,
        revision,
    };
    let events = Events::open(call, request).await;
    let events = events.map_err(|status| target.subject().translate_error(status))?;
    let encoding = Encoding::select(call, target);
    let watching = OpenWatch {
        writer: Arc::new(EventWriter {
            call: call.clone(),
            target: target.clone(),
            form: LineForm {
                format: call.format,
                encoding,
                crd: target.crd.clone(),
            },
            wants_bookmarks: options.bookmarks,
            awaits_initial_end: options.initial_end.into(),
            has_sent_columns: false.into(),
        }),
        events,
        end: seconds.and_then(|seconds| Instant::now().checked_add(Duration::from_secs(seconds))),
    };
    let lines = stream::unfold(Some(watching), |watching| async move {
        let (line, watching) = watching?.next().await?;
        Some((Ok::<_, Status>(Frame::data(line)), watching))
    });
    let body = Body::new(StreamBody::new(Box::pin(lines)));
    let media_type = match encoding {
        Encoding::Json => encoding.media_type(),
        Encoding::Protobuf(_) => protobuf::WATCH_MEDIA_TYPE,
    };
    Ok(response::with_body(StatusCode::OK, media_type, body))
}

impl OpenWatch {
    /// Returns the next line and the remaining watch, or none at the end.
    async fn next(mut self) -> Option<(Bytes, Option<Self>)> {
        loop {
            let end = self.end;
            let timeout = async move {
                match end {
                    Some(end) => tokio::time::sleep_until(end).await,
                    None => pending().await,
                }
            };
            let event = tokio::select! {
                biased;
                () = timeout => return None,
                event = yield_after_waiting(self.events.next()) => event,
            };
            let converted = match event {
                Ok(Some(event)) => self.convert(event).await,
                Ok(None) => return None,
                Err(status) => Err(status),
            };
            match converted {
                Ok(Some(line)) => return Some((line, Some(self))),
                Ok(None) => {}
                // This member is stopping, or the credentials expired. The client reconnects, and then reaches another member or receives
                // the error.
                Err(status) if matches!(status.code(), Code::Unavailable | Code::Unauthenticated) => {
                    return None;
                }
                Err(status) => {
                    let encoding = self.writer.form.encoding.for_status();
                    let status = encoding.serialize_value(&Failure::from(status).status());
                    let status = status.expect("a Status has the types of its protobuf message");
                    return Some((format_line(encoding, "ERROR", &status), None));
                }
            }
        }
    }

    /// Returns the line of an event, which counts as unread until that line is sent. None: the client did not ask for this event.
    async fn convert(&mut self, event: EncodedEvent) -> Result<Option<Bytes>, Status> {
        let EncodedEvent { message, last_frame } = event;
        let (bytes, writer) = (message.len(), self.writer.clone());
        let line = move || writer.format_message(&message);
        let line = self.writer.call.converter().run(bytes, line).await??;
        Ok(line.map(|line| load::hold_until_sent(line, last_frame)))
    }
}

impl EventWriter {
    /// Returns none for a bookmark that the client did not request.
    fn format_message(&self, message: &[u8]) -> Result<Option<Bytes>, Status> {
        let format = || self.format_event(events::decode(message)?);
        // These lines are not cached: bookmarks and initial events differ between watches, and tables contain ages.
        match events::change_revision(message)
            .filter(|_| !matches!(self.form.format, ResponseFormat::Table(_)))
        {
            Some(revision) => self
                .call
                .line_cache()
                .get_or_insert(&self.form, revision, message, format),
            None => format(),
        }
    }

    /// Serializes a table with one row and without column definitions.
    fn serialize_row(&self, object: Object) -> Vec<u8> {
        let (format, now) = (self.form.format, self.call.now());
        let mut text = response::table_prefix(&object, None).into_bytes();
        match &self.target.crd {
            Some(custom) => response::append_json(&custom.format_item(format, &object, now), &mut text),
            None => format.write_item(object, now, &mut text),
        }
        text.extend(b"]}");
        text
    }

    fn format_event(&self, event: WatchEvent) -> Result<Option<Bytes>, Status> {
        let (form, encoding) = (self.form.format, self.form.encoding);
        let Some(mut object) = event.object else {
            let ends_initial_events = self.awaits_initial_end.swap(false, Ordering::Relaxed);
            if !ends_initial_events && !self.wants_bookmarks {
                return Ok(None);
            }
            let mark = match &self.target.crd {
                Some(custom) => custom.bookmark(form, event.revision, ends_initial_events),
                None => form.bookmark(self.target.kind, event.revision, ends_initial_events),
            };
            return Ok(Some(format_line(
                encoding,
                &event.r#type,
                &encoding.serialize_value(&mark)?,
            )));
        };
        // Clients resume from the object's resourceVersion, so a deleted object carries the revision of its deletion.
        if event.r#type == "DELETED" && event.revision > 0 {
            object::meta_mut(&mut object).resource_version = event.revision.to_string();
        }
        let object = match form {
            ResponseFormat::Table(_) if self.has_sent_columns.swap(true, Ordering::Relaxed) => {
                self.serialize_row(object)
            }
            _ => encoding.serialize(&self.call, &self.target, object)?,
        };
        Ok(Some(format_line(encoding, &event.r#type, &object)))
    }
}

/// Lets other tasks run first if `future` had to wait.
///
/// A change wakes all its watches from another thread, and tokio runs a task that this thread woke ahead of those. Each event would thus
/// wake its connection and be written alone. Tasks that yield resume together, so that their events share one write. Events that are
/// already queued need no such pause.
async fn yield_after_waiting<F: Future>(future: F) -> F::Output {
    let (mut future, mut has_waited) = (pin!(future), false);
    let polling = poll_fn(|context| {
        let progress = future.as_mut().poll(context);
        has_waited |= progress.is_pending();
        progress
    });
    let output = polling.await;
    if has_waited {
        tokio::task::yield_now().await;
    }
    output
}

/// Formats an event. The buffer has no spare capacity, because the line stays in memory until the client reads it.
fn format_line(encoding: Encoding, event_type: &str, object: &[u8]) -> Bytes {
    Bytes::from(match encoding {
        Encoding::Json => {
            let before = format!("{{\"type\":{},\"object\":", Value::from(event_type));
            [before.as_bytes(), object, b"}\n"].concat()
        }
        Encoding::Protobuf(_) => protobuf::watch_frame(event_type, object),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn legacy_watch_path_is_rewritten_to_a_query() {
        let rewrite = |old: &str| rewrite_legacy_path(&old.parse().unwrap()).map(|uri| uri.to_string());
        for (old, new) in [
            (
                "/api/v1/watch/pods?resourceVersion=7",
                "/api/v1/pods?watch=true&resourceVersion=7",
            ),
            (
                "/apis/apps/v1/watch/namespaces/shop/deployments",
                "/apis/apps/v1/namespaces/shop/deployments?watch=true&",
            ),
            (
                "/api/v1/watch/namespaces/shop",
                "/api/v1/namespaces?watch=true&fieldSelector=metadata.name=shop&",
            ),
            (
                "/api/v1/watch/namespaces/a/pods/b",
                "/api/v1/namespaces/a/pods?watch=true&fieldSelector=metadata.name=b&",
            ),
        ] {
            assert_eq!(rewrite(old).as_deref(), Some(new));
        }
        for other in [
            "/api/v1/namespaces/watch/pods",
            "/api/v1/watch/nodes/a&b=c",
            "/api/v1/watch/nodes/a?fieldSelector=b=c",
        ] {
            assert_eq!(rewrite(other), None, "{other}");
        }
    }

    fn parse_options(query: &str) -> Option<(Start, bool)> {
        let options = WatchOptions::parse(&Query::parse(query)).ok()?;
        Some((options.start, options.initial_end))
    }

    #[test]
    fn query_parameters_select_the_start_of_a_watch() {
        assert_eq!(parse_options("watch=true"), Some((Start::InitialEvents, false)));
        assert_eq!(
            parse_options("resourceVersion=0"),
            Some((Start::InitialEvents, false))
        );
        assert_eq!(
            parse_options("resourceVersion=7"),
            Some((Start::Revision(7), false))
        );
        let informer = "sendInitialEvents=true&resourceVersionMatch=NotOlderThan";
        assert_eq!(parse_options(informer), Some((Start::InitialEvents, true)));
        assert_eq!(
            parse_options(&format!("{informer}&resourceVersion=7")),
            Some((Start::InitialEvents, true))
        );
        let silent = "sendInitialEvents=false&resourceVersionMatch=NotOlderThan";
        assert_eq!(parse_options(silent), Some((Start::Now, false)));
        assert_eq!(parse_options("sendInitialEvents=true"), None);
        assert_eq!(
            parse_options("resourceVersionMatch=Exact&resourceVersion=7"),
            None
        );
    }
}
