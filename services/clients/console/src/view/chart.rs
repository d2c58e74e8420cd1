//! Time series as SVG.
//!
//! Only the plot area is drawn, so that it can be stretched to any width. The labels of the axes are HTML, and the
//! stylesheet replaces the colors.

use std::error::Error;

use maud::{Html, html};
use plotters::prelude::{AreaSeries, BLACK, ChartBuilder, IntoDrawingArea, LineSeries, SVGBackend};

/// Size of the plot area in SVG units. Coordinates are rounded to these.
const WIDTH: u32 = 1440;
const HEIGHT: u32 = 480;

/// The lengths of the time axis. The shortest that holds the data is used, so that a new cluster has a full chart.
const WINDOWS_MINUTES: [u32; 9] = [2, 4, 6, 10, 14, 20, 30, 40, 60];

/// Samples that are more steps apart than this have a gap between them.
const GAP_STEPS: f64 = 1.5;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Point {
    pub(super) age_seconds: f64,
    pub(super) value: f64,
}

/// The ranges of a plot. Both axes start at zero.
#[derive(Debug, Clone, Copy)]
pub(super) struct Axes {
    pub(super) window_minutes: u32,
    pub(super) value_max: f64,
    /// The time between samples.
    pub(super) step_seconds: f64,
}

pub(super) fn window_minutes(oldest_age_seconds: f64) -> u32 {
    let [.., longest] = WINDOWS_MINUTES;
    WINDOWS_MINUTES
        .into_iter()
        .find(|minutes| f64::from(minutes * 60) >= oldest_age_seconds)
        .unwrap_or(longest)
}

/// Rounds a positive value up to one whose half is also a round number.
pub(super) fn round_up(value: f64) -> f64 {
    let magnitude = 10_f64.powf(value.log10().floor());
    let mut candidates = [1.0, 2.0, 4.0, 6.0, 8.0].into_iter().map(|factor| factor * magnitude);
    candidates.find(|candidate| *candidate >= value).unwrap_or(10.0 * magnitude)
}

/// Draws each series, whose points are oldest first, as a group with its CSS class.
pub(super) fn plot(description: &str, axes: Axes, series: &[(&str, &[Point])]) -> Html {
    html! {
        svg.plot role="img" aria-label=(description) viewBox={ "0 0 " (WIDTH) " " (HEIGHT) }
            preserveAspectRatio="none" {
            @for (class, points) in series {
                g class=(class) { @if let Ok(shapes) = draw(points, axes) { (shapes) } }
            }
        }
    }
}

fn draw(points: &[Point], axes: Axes) -> Result<Html, Box<dyn Error>> {
    let mut document = String::new();
    {
        let area = SVGBackend::with_string(&mut document, (WIDTH, HEIGHT)).into_drawing_area();
        let start = -f64::from(axes.window_minutes * 60);
        let mut chart = ChartBuilder::on(&area).build_cartesian_2d(start..0.0, 0.0..axes.value_max)?;
        for run in points.chunk_by(|a, b| a.age_seconds - b.age_seconds <= GAP_STEPS * axes.step_seconds) {
            // A sample describes the step before it. That also gives a single sample a width.
            let lead_in = Point { age_seconds: run[0].age_seconds + axes.step_seconds, ..run[0] };
            let line = [lead_in].into_iter().chain(run.iter().copied());
            let line = line.map(|point| ((-point.age_seconds).max(start), point.value));
            chart.draw_series(AreaSeries::new(line.clone(), 0.0, BLACK))?;
            chart.draw_series(LineSeries::new(line, BLACK))?;
        }
        area.present()?;
    }
    let shapes = document.lines().filter(|line| line.starts_with("<poly"));
    // The output of plotters contains only shapes and numbers.
    Ok(Html::from_already_escaped(String::from_iter(shapes)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(ages_seconds: &[f64]) -> usize {
        let points =
            Vec::from_iter(ages_seconds.iter().map(|&age_seconds| Point { age_seconds, value: 1.0 }));
        let axes = Axes { window_minutes: 2, value_max: 2.0, step_seconds: 10.0 };
        draw(&points, axes).expect("draw the series").into_string().matches("<polyline").count()
    }

    #[test]
    fn missing_samples_interrupt_the_line() {
        assert_eq!(lines(&[]), 0);
        assert_eq!(lines(&[30.0, 20.0, 10.0, 0.0]), 1);
        assert_eq!(lines(&[90.0, 80.0, 50.0, 10.0, 0.0]), 3);
    }

    #[test]
    fn axes_hold_the_data() {
        assert_eq!([0.0, 130.0, 3600.0, 9999.0].map(window_minutes), [2, 4, 60, 60]);
        assert_eq!([10.0, 11.0, 450.0, 8001.0].map(round_up), [10.0, 20.0, 600.0, 10_000.0]);
    }
}
