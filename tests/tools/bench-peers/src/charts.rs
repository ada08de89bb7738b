//! Draws the charts of `docs/performance.md`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use plotters::prelude::*;

use crate::durable;
use crate::links::Link;
use crate::load::{Load, Run};
use crate::requests::Request;
use crate::rows::{median, repeat_until_complete};

/// A line of a chart: its label, and the points.
type Line = (String, Vec<(f64, f64)>);

/// Measures durable clusters and writes the charts to `docs/charts`.
pub(crate) fn draw() {
    let mut by_clients = Vec::new();
    let mut by_size = Vec::new();
    for nodes in [3, 5, 7] {
        let measure =
            |load| measured(|| durable::run_on_smol(load, Request::Propose, Link::Tcp, nodes));
        let runs = CLIENTS.map(|clients| (clients, measure(load(clients, 256))));
        by_clients.push((format!("{nodes} nodes"), runs.to_vec()));
        let runs = SIZES.map(|bytes| (bytes, measure(load(64, bytes))));
        by_size.push((format!("{nodes} nodes"), runs.to_vec()));
    }
    let rate = |_, point: &Point| point.rate;
    let latency = |_, point: &Point| point.p50_us / 1e3;
    let megabytes = |bytes: usize, point: &Point| point.rate * bytes as f64 / 1e6;
    let clients = "clients (logarithmic scale)";
    let bytes = "bytes per command (logarithmic scale), 64 clients";
    chart("rate-by-clients", "commands per second", clients, &lines(&by_clients, rate));
    chart("latency-by-clients", "median latency in ms", clients, &lines(&by_clients, latency));
    chart("rate-by-size", "MB of commands per second", bytes, &lines(&by_size, megabytes));
    chart("latency-by-size", "median latency in ms", bytes, &lines(&by_size, latency));
}

/// The medians of several runs.
#[derive(Clone, Copy)]
struct Point {
    rate: f64,
    p50_us: f64,
}

fn load(clients: usize, bytes: usize) -> Load {
    Load { clients, bytes, time: Duration::from_secs(2) }
}

fn measured(run: impl Fn() -> Option<Run>) -> Point {
    let runs: Vec<Run> = (0..RUNS).map(|_| repeat_until_complete(&run)).collect();
    let of = |value: fn(&Run) -> f64| median(runs.iter().map(value).collect());
    Point { rate: of(|run| run.rate), p50_us: of(|run| run.p50_us) }
}

fn lines(
    measured: &[(String, Vec<(usize, Point)>)],
    value: impl Fn(usize, &Point) -> f64,
) -> Vec<Line> {
    let line = |(label, points): &(String, Vec<(usize, Point)>)| {
        let points = points.iter().map(|(x, point)| (*x as f64, value(*x, point)));
        (label.clone(), points.collect())
    };
    measured.iter().map(line).collect()
}

fn chart(name: &str, title: &str, x_label: &str, lines: &[Line]) {
    draw_chart(&chart_path(name), title, x_label, lines).expect("the chart can be written");
}

pub(crate) fn chart_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../../docs/charts/{name}.svg"))
}

fn draw_chart(
    path: &Path,
    title: &str,
    x_label: &str,
    lines: &[Line],
) -> Result<(), Box<dyn std::error::Error>> {
    let points = || lines.iter().flat_map(|(_, points)| points);
    let max = |of: fn(&(f64, f64)) -> f64| points().map(of).fold(0.0, f64::max);
    let min_x = points().map(|point| point.0).fold(f64::INFINITY, f64::min);
    let area = SVGBackend::new(path, (640, 360)).into_drawing_area();
    area.fill(&WHITE)?;
    let mut chart = ChartBuilder::on(&area)
        .caption(title, ("sans-serif", 18))
        .margin(12)
        .x_label_area_size(40)
        .y_label_area_size(64)
        .build_cartesian_2d(
            (min_x..max(|point| point.0)).log_scale(),
            0.0..max(|point| point.1) * 1.1,
        )?;
    chart
        .configure_mesh()
        .light_line_style(TRANSPARENT)
        .x_desc(x_label)
        .x_label_formatter(&f64::to_string)
        .y_label_formatter(&f64::to_string)
        .draw()?;
    for ((label, points), color) in lines.iter().zip(COLORS) {
        let style = color.stroke_width(2);
        chart
            .draw_series(LineSeries::new(points.iter().copied(), style).point_size(3))?
            .label(label)
            .legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], style));
    }
    chart
        .configure_series_labels()
        .position(SeriesLabelPosition::UpperLeft)
        .background_style(WHITE.mix(0.8))
        .draw()?;
    area.present()?;
    Ok(())
}

const RUNS: usize = 3;
const CLIENTS: [usize; 5] = [1, 16, 64, 256, 1_024];
const SIZES: [usize; 4] = [256, 4 << 10, 16 << 10, 64 << 10];
/// Distinguishable with all common kinds of color blindness.
pub(crate) const COLORS: [RGBColor; 3] =
    [RGBColor(0, 114, 178), RGBColor(213, 94, 0), RGBColor(0, 158, 115)];
