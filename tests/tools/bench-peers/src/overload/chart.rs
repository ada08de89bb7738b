//! Draws successful commands and the recovery time by offered load, for `docs/performance.md`.

use std::error::Error;
use std::path::Path;

use plotters::coord::Shift;
use plotters::prelude::*;

use super::case::{APPLY_MS, Case, LOADS, MAX_RECOVERY, SPIKE, System};
use super::results::Measured;
use crate::charts::{COLORS, chart_path};
use crate::rows::median;

/// Draws the medians of the stored runs, with one column of panels for each duration of `apply`.
pub(super) fn draw(directory: &Path) -> Result<(), Box<dyn Error>> {
    let goodput = Quantity {
        title: format!("successful commands ÷ capacity, in a spike of {SPIKE:?}"),
        max: 1.0,
        value: |run| run.goodput,
    };
    let recovery = Quantity {
        title: format!("seconds until latency is normal again; runs end after {MAX_RECOVERY:?}"),
        max: MAX_RECOVERY.as_secs_f64(),
        value: |run| run.recovery_seconds.unwrap_or(MAX_RECOVERY.as_secs_f64()),
    };

    // Draw in memory, so that a missing point leaves the old chart intact.
    let mut svg = String::new();
    {
        let area = SVGBackend::with_string(&mut svg, (720, 520)).into_drawing_area();
        area.fill(&WHITE)?;
        let mut has_legend = true;
        for (row, quantity) in area.split_evenly((2, 1)).iter().zip([goodput, recovery]) {
            let row = row.titled(&quantity.title, ("sans-serif", 18))?;
            for (panel, apply_ms) in row.split_evenly((1, APPLY_MS.len())).iter().zip(APPLY_MS) {
                quantity.draw(panel, directory, apply_ms, has_legend)?;
                has_legend = false;
            }
        }
        area.present()?;
    }
    Ok(std::fs::write(chart_path("overload"), svg)?)
}

/// The vertical axis of a row of panels.
struct Quantity {
    title: String,
    max: f64,
    value: fn(&Measured) -> f64,
}

impl Quantity {
    fn draw(
        &self,
        panel: &DrawingArea<SVGBackend<'_>, Shift>,
        directory: &Path,
        apply_ms: f64,
        has_legend: bool,
    ) -> Result<(), Box<dyn Error>> {
        let mut chart = ChartBuilder::on(panel)
            .caption(format!("apply takes {apply_ms} ms"), ("sans-serif", 14))
            .margin(8)
            .x_label_area_size(36)
            .y_label_area_size(32)
            .build_cartesian_2d(0.0..LOADS[LOADS.len() - 1], 0.0..self.max * 1.1)?;
        chart
            .configure_mesh()
            .light_line_style(TRANSPARENT)
            .x_desc("offered load ÷ capacity")
            .x_labels(6)
            .x_label_formatter(&f64::to_string)
            .y_labels(6)
            .draw()?;

        for ((label, system), color) in SYSTEMS.into_iter().zip(COLORS) {
            let mut points = Vec::new();
            for load in LOADS {
                points.push((load, self.median(directory, Case { system, apply_ms, load })?));
            }

            let style = color.stroke_width(2);
            chart
                .draw_series(LineSeries::new(points, style).point_size(3))?
                .label(label)
                .legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], style));
        }

        if has_legend {
            chart.configure_series_labels().position(SeriesLabelPosition::LowerLeft).draw()?;
        }
        Ok(())
    }

    fn median(&self, directory: &Path, case: Case) -> Result<f64, String> {
        let runs = Measured::load(directory, case);
        if runs.is_empty() {
            return Err(format!("`{case}` has not run"));
        }
        Ok(median(runs.iter().map(self.value).collect()))
    }
}

const SYSTEMS: [(&str, System); 2] =
    [("kontiki", System::Kontiki), ("hashicorp/raft", System::Hashicorp)];
