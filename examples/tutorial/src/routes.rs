use kontiki::Node;
use kontiki::service::{HttpError, HttpResult, Request, StatusCode, json, read_json};
use serde::{Deserialize, Serialize};

use crate::state::{Command, Leases};

/// A lease in requests and responses.
#[derive(Deserialize, Serialize)]
struct LeaseJson {
    holder: String,
    seconds: u64,
}

pub async fn routes(node: Node<Leases>, request: Request) -> HttpResult {
    let name = request.uri().path().strip_prefix("/leases/");
    let name = name.ok_or_else(HttpError::not_found)?.to_owned();

    let command = match request.method().as_str() {
        "GET" => return show(&node, &name).await,
        "PUT" => {
            let LeaseJson { holder, seconds } = read_json(request).await?;
            Command::Acquire { name, holder, seconds }
        }
        "DELETE" => Command::Release { name, holder: read_json(request).await? },
        _ => return Err(HttpError::new(StatusCode::METHOD_NOT_ALLOWED, "method not allowed")),
    };

    match node.propose(&command).await? {
        Ok(()) => json(&"ok"),
        Err(reason) => Err(HttpError::new(StatusCode::CONFLICT, reason)),
    }
}

async fn show(node: &Node<Leases>, name: &str) -> HttpResult {
    let lease = node.read(|leases| leases.get(name)).await?;
    let lease = lease.ok_or_else(HttpError::not_found)?;
    let seconds = lease.expires.saturating_duration_since(node.log_time()).as_secs();
    json(&LeaseJson { holder: lease.holder, seconds })
}
