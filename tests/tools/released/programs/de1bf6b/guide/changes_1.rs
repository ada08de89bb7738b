use std::time::Duration;

use axum::extract::{Path, State};
use axum::response::IntoResponse;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::{Json, Router, http::StatusCode, routing::get};
use futures::{StreamExt as _, stream};
use kontiki::{LogId, Node};
use kontiki::{Publish, ReadError};
use std::collections::BTreeMap;
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Flags(BTreeMap<String, bool>);
#[derive(serde::Serialize, serde::Deserialize)]
enum Command {
    Set { name: String, value: bool },
}
type Server = State<Node<Flags>>;
type Failure = (StatusCode, String);

impl kontiki::State for Flags {
    type Command = Command;
    type Response = Option<bool>;

    fn apply(&mut self, _at: LogId, command: Command) -> Option<bool> {
        match command {
            Command::Set { name, value } => {
                Self::publish((name.clone(), value)); // This line is new.
                self.0.insert(name, value)
            }
        }
    }
}

impl Publish for Flags {
    type Event = (String, bool);
}

fn changes() -> Router<Node<Flags>> {
    Router::new().route("/flags", get(push)).route("/flags/{name}/after/{value}", get(next))
}

async fn push(State(node): Server) -> impl IntoResponse {
    let flags = stream::once(async move {
        let (all, position) = node.read_with_position(|flags| flags.0.clone()).await.ok()?;
        let changes = node.subscribe(position).filter_map(async |published| published.ok());
        let changes = changes.map(|published| BTreeMap::from_iter(published.events));
        Some(stream::iter([all]).chain(changes))
    });
    // An error ends the stream. After a status such as 503, browsers would not connect again.
    let flags = flags.flat_map(stream::iter).flatten();
    let messages = flags.map(|flags| Event::default().json_data(flags));
    // Without this header, nginx holds the events back until its buffer is full.
    ([("x-accel-buffering", "no")], Sse::new(messages).keep_alive(KeepAlive::default()))
}

async fn next(
    State(node): Server,
    Path((name, known)): Path<(String, bool)>,
) -> Result<Json<bool>, Failure> {
    let other = |flags: &Flags| flags.0.get(&name).copied().filter(|value| *value != known);
    match node.wait_until(Duration::from_secs(30), other).await {
        Ok(value) => Ok(Json(value)),
        Err(ReadError::ConditionNotMet) => Ok(Json(known)),
        Err(error) => Err((error.http_status(), error.to_string())),
    }
}
