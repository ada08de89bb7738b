//! Sends a subscription to a browser as server-sent events.

use std::io;

use futures::{StreamExt as _, TryStreamExt as _};
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use serde::Serialize;

use super::response::Response;
use crate::http::Body;
use crate::results::subscription::SubscriptionError;
use crate::typed::{Published, Subscription};

/// Returns a response that streams a subscription as server-sent events, for an `EventSource`.
///
/// Each command becomes one message. Its `data` is a JSON array of the command's events, and its
/// `id` is the position. When the stream ends, for example because the node stops, a browser
/// connects again, and sends the last position in the header `Last-Event-ID`. If this server
/// [lacks events](SubscriptionError::MissingEvents), the stream ends with a message of the type
/// `missing-events`. The client must then read the state again.
///
/// ```no_run
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Counter(u64);
/// # impl kontiki::State for Counter { type Command = u64; type Response = ();
/// #     fn apply(&mut self, _: kontiki::LogId, add: u64) { self.0 += add; } }
/// # impl kontiki::Publish for Counter { type Event = u64; }
/// use kontiki::Node;
/// use kontiki::service::{HttpError, HttpResult, Request, events};
///
/// /// Serves `/changes?POSITION`, with a position from `Node::read_with_position`.
/// async fn changes(node: Node<Counter>, request: Request) -> HttpResult {
///     let last_id = request.headers().get("last-event-id").and_then(|id| id.to_str().ok());
///     let after = last_id.or(request.uri().query()).unwrap_or_default();
///     Ok(events(node.subscribe(after.parse().map_err(HttpError::bad_request)?)))
/// }
/// ```
#[must_use]
pub fn events<E: Clone + Serialize + 'static>(subscription: Subscription<E>) -> Response {
    let messages = subscription.map(|published| match published {
        Ok(published) => message(&published),
        Err(SubscriptionError::MissingEvents { .. }) => Ok(MISSING_EVENTS.to_owned()),
        // The browser connects again, and may reach a server that is still running.
        Err(SubscriptionError::Removed(_) | SubscriptionError::Stopped(_)) => Ok(String::new()),
    });

    let mut response = Response::new(Body::Stream(Box::pin(messages.into_async_read())));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    // Otherwise, nginx holds the events back until its buffer is full.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

fn message<E: Serialize>(published: &Published<E>) -> io::Result<String> {
    // Compact JSON contains no line break, so an event cannot forge a field.
    let data = serde_json::to_string(&published.events)?;
    Ok(format!("id: {}\ndata: {data}\n\n", published.position))
}

/// Browsers ignore a message without the field `data`.
const MISSING_EVENTS: &str = "event: missing-events\ndata:\n\n";
