//! Draws the latency around a crash for `docs/performance.md`.

use std::error::Error;

use plotters::prelude::*;

use super::run::Write;
use crate::charts::{COLORS, chart_path};

pub(super) fn draw(runs: &[(&str, Vec<Write>)]) -> Result<(), Box<dyn Error>> {
    let path = chart_path("latency-around-crash");
    let area = SVGBackend::new(&path, (640, 360)).into_drawing_area();
    area.fill(&WHITE)?;
    let mut chart = ChartBuilder::on(&area)
        .caption("latency of each write in ms (logarithmic scale)", ("sans-serif", 18))
        .margin(18)
        .x_label_area_size(40)
        .y_label_area_size(48)
        .build_cartesian_2d(-500.0..1_500.0, (1.0..10_000.0).log_scale())?;
    let mut mesh = chart.configure_mesh();
    mesh.light_line_style(TRANSPARENT).x_desc("start of the write, in ms after the leader crashes");
    mesh.x_label_formatter(&f64::to_string).y_label_formatter(&f64::to_string).draw()?;
    for ((name, writes), color) in runs.iter().zip(COLORS) {
        let shown = writes.iter().filter(|write| write.began <= 1_500.0);
        let mut points: Vec<_> = shown.map(|it| (it.began, it.ended - it.began)).collect();
        points.sort_by(|a, b| a.0.total_cmp(&b.0));
        let failed = writes.iter().filter(|write| !write.is_ok).count();
        chart
            .draw_series(LineSeries::new(points, color))?
            .label(format!("{name}: {failed} failed"))
            .legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], color));
    }
    chart.configure_series_labels().position(SeriesLabelPosition::UpperLeft).draw()?;
    Ok(area.present()?)
}
