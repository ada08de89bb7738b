//! Subscriptions as server-sent events.

use futures::future::join;
use kontiki::runtime::sim::Sim;
use kontiki::service::{HttpError, HttpResult, HttpService, Request, events};
use kontiki::{LogId, Node, Publish, State};
use kontiki_transport_tcp::Tcp;

use super::{SECOND, exchange, in_sim, pause, send};

#[derive(Clone, Default, serde::Deserialize, serde::Serialize)]
struct Chat;

impl State for Chat {
    type Command = String;
    type Response = u64;

    fn apply(&mut self, at: LogId, line: String) -> u64 {
        Self::publish(line);
        at.index
    }
}

impl Publish for Chat {
    type Event = String;
    const MAX_RETAINED_EVENTS: usize = 2;
}

async fn routes(node: Node<Chat>, request: Request) -> HttpResult {
    let after = request.uri().query().unwrap_or_default();
    Ok(events(node.subscribe(after.parse().map_err(HttpError::bad_request)?)))
}

async fn serve(sim: &Sim) -> (Node<Chat>, HttpService) {
    let builder = Node::builder(sim.process(1), Chat).in_memory().single_server();
    let node = builder.transport(Tcp::listen("host-1:1")).start().await.unwrap();
    let service = node.http_service("host-1:80").routes(routes).bind().await.unwrap();
    (node, service)
}

#[test]
fn stream_outlasts_idle_time_and_ends_with_the_node() {
    in_sim(async |sim| {
        let (node, service) = serve(&sim).await;
        let first = node.propose(&"old".to_owned()).await.unwrap();

        let server = async {
            pause(&sim, 600 * SECOND).await;
            let position = node.propose(&"a\n\ndata: b".to_owned()).await.unwrap();
            pause(&sim, SECOND).await;
            service.shutdown().await.unwrap();
            position
        };
        let line = format!("GET /?{first}");
        let (response, position) = join(exchange(&sim, 80, &line, "host: h;", ""), server).await;

        assert!(response.contains("content-type: text/event-stream"), "{response}");
        let message = format!("id: {position}\ndata: [\"a\\n\\ndata: b\"]\n\n");
        assert!(response.contains(&message) && !response.contains("old"), "{response}");
    });
}

#[test]
fn stream_names_missing_events() {
    in_sim(async |sim| {
        let (node, _service) = serve(&sim).await;
        let first = node.propose(&"first".to_owned()).await.unwrap();
        for _ in 0..9 {
            node.propose(&"later".to_owned()).await.unwrap();
        }

        let response = send(&sim, 1, &format!("GET /?{first}"), "").await;
        assert_eq!(response, (200, "event: missing-events\ndata:".to_owned()));
    });
}
