use http::{HeaderValue, Response, header::CONTENT_TYPE};
use metrics_exporter_prometheus::{BuildError, PrometheusBuilder};

/// Returns a function whose result is the response to `GET /metrics`.
fn export_metrics() -> Result<impl Fn() -> Response<String>, BuildError> {
    let exporter = PrometheusBuilder::new().install_recorder()?;
    Ok(move || {
        let mut response = Response::new(exporter.render());
        let text = HeaderValue::from_static("text/plain; version=0.0.4");
        response.headers_mut().insert(CONTENT_TYPE, text);
        response
    })
}
