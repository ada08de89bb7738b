use std::time::Duration;

use kontiki::{Error, LogId, Node};

/// The number of the last invoice that was sent.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Sent(u64);

impl kontiki::State for Sent {
    type Command = u64;
    type Response = ();

    fn apply(&mut self, _at: LogId, number: u64) {
        self.0 = self.0.max(number); // The command of an old leader may arrive late.
    }
}

async fn send_next(node: &Node<Sent>) -> Result<(), Error> {
    let number = node.read(|sent| sent.0).await? + 1;
    send_invoice(number).await?; // The receiver ignores a number that it knows.
    Ok(node.propose(&number).await?)
}

fn send_invoices(node: &Node<Sent>) {
    node.spawn_while_leading(|node, _| async move {
        loop {
            if let Err(error) = send_next(&node).await {
                eprintln!("the invoice will be sent again: {error}");
            }
            tokio::time::sleep(Duration::from_secs(60)).await;
        }
    });
}
async fn send_invoice(_number: u64) -> Result<(), Error> {
    Ok(())
}
