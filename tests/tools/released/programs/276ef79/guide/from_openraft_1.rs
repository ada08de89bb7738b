use kontiki::{Node, ProposeError, State};

/// Proposes all commands in their order. They share disk writes.
async fn import<S: State>(node: &Node<S>, commands: &[S::Command]) -> Result<(), ProposeError> {
    node.propose_many(commands).await.into_iter().try_for_each(|result| result.map(drop))
}
