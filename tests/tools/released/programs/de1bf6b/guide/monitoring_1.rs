use std::sync::Arc;

use kontiki::operator::{ApiConfig, OperatorApi, TokenList};
use kontiki::{BoxError, Builder, Node, State};
use metrics_exporter_prometheus::PrometheusBuilder;

async fn start<S: State>(
    builder: Builder<Node<S>>,
    tokens: TokenList,
) -> Result<(Node<S>, OperatorApi), BoxError> {
    let exporter = PrometheusBuilder::new().install_recorder()?;
    let node = builder.start().await?;
    let operator = OperatorApi::new(node.raft().clone(), Arc::new(tokens), ApiConfig::default())
        .with_prometheus(move || exporter.render());
    Ok((node, operator))
}
