//! Draws the latency over time for `docs/performance.md`.

use std::error::Error;
use std::path::Path;

use plotters::prelude::*;

use super::case::{Case, Load, MILLION, StateKind, System};
use super::results::Measured;
use crate::charts::{COLORS, chart_path};

/// Draws the last stored runs with a million keys, one below the other.
pub(super) fn draw(directory: &Path) -> Result<(), Box<dyn Error>> {
    let systems = [
        ("kontiki with a BTreeMap", System::Tokio, StateKind::Copied),
        ("hashicorp/raft with a map", System::Hashicorp, StateKind::Copied),
        ("kontiki with a persistent map", System::Tokio, StateKind::Persistent),
    ];
    let mut runs = Vec::new();
    for (label, system, state) in systems {
        let case = Case { load: Load::OpenLoop, system, state, keys: MILLION };
        let run = Measured::load(directory, case).pop();
        runs.push((label, run.ok_or_else(|| format!("`{case}` has not run"))?));
    }
    let seconds = runs.iter().map(|(_, run)| run.by_second().len()).max().unwrap_or_default();
    let highest = runs.iter().map(|(_, run)| run.value("max")).fold(1_000.0, f64::max);
    let path = chart_path("latency-over-time");
    let area = SVGBackend::new(&path, (640, 540)).into_drawing_area();
    area.fill(&WHITE)?;
    let title = "highest latency of each second in ms, a million keys";
    let parts = area.titled(title, ("sans-serif", 18))?.split_evenly((runs.len(), 1));
    for ((part, (label, run)), color) in parts.iter().zip(&runs).zip(COLORS) {
        let mut chart = ChartBuilder::on(part)
            .caption(*label, ("sans-serif", 14))
            .margin(6)
            .margin_right(18)
            .x_label_area_size(32)
            .y_label_area_size(48)
            .build_cartesian_2d(0..seconds, (1.0..highest).log_scale())?;
        let mut mesh = chart.configure_mesh();
        mesh.light_line_style(TRANSPARENT).x_desc("seconds");
        mesh.y_labels(4).y_label_formatter(&f64::to_string).draw()?;
        chart.draw_series(LineSeries::new(run.by_second().iter().copied().enumerate(), color))?;
    }
    Ok(area.present()?)
}
