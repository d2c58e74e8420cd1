//! Current IOPS, throughput and latency, each with a chart of up to an hour.

use ashlar_client::units::{format_bytes, format_count, format_ns, format_rate};
use ashlar_proto::v1::{GetIoStatisticsResponse, IoRates};
use maud::{Html, html};

use super::chart::{self, Axes, Point};
use super::status::{Tone, callout, reading};
use super::text::now_seconds;
use crate::cluster::{Freshness, Reading};
use crate::context::Context;

#[derive(Debug, Clone, Copy)]
enum Metric {
    Iops,
    Throughput,
    Latency,
}

#[derive(Debug, Clone, Copy)]
enum Direction {
    Read,
    Write,
}

impl Metric {
    fn title(self) -> &'static str {
        match self {
            Self::Iops => "IOPS",
            Self::Throughput => "Throughput",
            Self::Latency => "Mean latency",
        }
    }

    /// Returns commands per second, bytes per second or nanoseconds. There is no latency without commands.
    fn value(self, direction: Direction, rates: &IoRates) -> Option<f64> {
        let value = match (self, direction) {
            (Self::Iops, Direction::Read) => rates.read_iops,
            (Self::Iops, Direction::Write) => rates.write_iops,
            (Self::Throughput, Direction::Read) => rates.read_bytes_per_second,
            (Self::Throughput, Direction::Write) => rates.write_bytes_per_second,
            (Self::Latency, Direction::Read) => rates.read_latency_seconds? * 1e9,
            (Self::Latency, Direction::Write) => rates.write_latency_seconds? * 1e9,
        };
        value.is_finite().then_some(value)
    }

    fn format(self, value: f64) -> String {
        match self {
            Self::Iops if value < 1e5 => format_count(value.round() as u64),
            Self::Iops => format_rate(value),
            Self::Throughput => format!("{}/s", format_bytes(value as u64)),
            Self::Latency => format_ns(value),
        }
    }

    fn format_tick(self, value: f64) -> String {
        self.format(value).replace(".00 ", " ").replace(".0 ", " ")
    }

    /// Returns the top of the value axis. Its lower limit keeps an idle chart from magnifying noise.
    fn axis_max(self, peak: f64) -> f64 {
        match self {
            Self::Iops => chart::round_up(peak.max(10.0)),
            Self::Throughput => peak.max(65_536.0).log2().ceil().exp2(),
            Self::Latency => chart::round_up(peak.max(100_000.0)),
        }
    }
}

/// The samples of a response, placed on the time axis.
struct History<'a> {
    current: Option<&'a IoRates>,
    /// Ages in seconds and rates, oldest first.
    samples: Vec<(f64, &'a IoRates)>,
    window_minutes: u32,
    step_seconds: f64,
}

impl<'a> History<'a> {
    fn new(statistics: &'a GetIoStatisticsResponse, freshness: Freshness, now_seconds: i64) -> Self {
        let current = match freshness {
            Freshness::Fresh => statistics.current.as_ref(),
            Freshness::Stale => None,
        };
        let timed = statistics
            .samples
            .iter()
            .filter_map(|sample| Some((sample.time?.seconds, sample.rates.as_ref()?)));
        let newest_seconds = timed.clone().next_back().map_or(now_seconds, |(seconds, _)| seconds);
        // While samples arrive, the newest marks the present, whatever the console's own clock says.
        let end_seconds = if current.is_some() { newest_seconds } else { now_seconds.max(newest_seconds) };
        let mut samples =
            Vec::from_iter(timed.map(|(seconds, rates)| (end_seconds.saturating_sub(seconds) as f64, rates)));
        let window_minutes = chart::window_minutes(samples.first().map_or(0.0, |(age, _)| *age));
        samples.retain(|(age, _)| *age <= f64::from(window_minutes * 60));
        let step_seconds = statistics.step.map_or(1, |step| step.seconds.max(1)) as f64;
        Self { current, samples, window_minutes, step_seconds }
    }

    fn points(&self, metric: Metric, direction: Direction) -> Vec<Point> {
        Vec::from_iter(self.samples.iter().filter_map(|&(age_seconds, rates)| {
            Some(Point { age_seconds, value: metric.value(direction, rates)? })
        }))
    }

    fn format_current(&self, metric: Metric, direction: Direction) -> String {
        let Some(rates) = self.current else { return "Unknown".to_owned() };
        metric.value(direction, rates).map_or_else(|| "Idle".to_owned(), |value| metric.format(value))
    }
}

/// Renders three tiles side by side. They have their own frames, and need no card.
pub(crate) fn io_charts(cx: &Context, statistics: &Reading<GetIoStatisticsResponse>) -> Html {
    let tiles = reading(statistics, "I/O statistics", |statistics, freshness| {
        let history = History::new(statistics, freshness, now_seconds(cx));
        html! {
            @if !statistics.unreachable_nodes.is_empty() {
                (callout(Tone::Unknown, html! {
                    "No response from " (statistics.unreachable_nodes.join(", ")) ". "
                    "An unreachable node's I/O is included only up to its last contact."
                }))
            }
            div.charts {
                @for metric in [Metric::Iops, Metric::Throughput, Metric::Latency] { (tile(metric, &history)) }
            }
        }
    });
    html! { div.stack.tight data-key="io" { (tiles) } }
}

fn tile(metric: Metric, history: &History<'_>) -> Html {
    let reads = history.points(metric, Direction::Read);
    let writes = history.points(metric, Direction::Write);
    let peak = |points: &[Point]| points.iter().map(|point| point.value).fold(0.0, f64::max);
    let minutes = history.window_minutes;
    let value_max = metric.axis_max(peak(&reads).max(peak(&writes)));
    let axes = Axes { window_minutes: minutes, value_max, step_seconds: history.step_seconds };
    let describe = |points: &[Point]| match points {
        [] => "no data".to_owned(),
        _ => format!("up to {}", metric.format(peak(points))),
    };
    let description = format!(
        "{} in the last {minutes} minutes. Reads: {}. Writes: {}.",
        metric.title(),
        describe(&reads),
        describe(&writes)
    );
    html! {
        figure.chart {
            figcaption { (metric.title()) }
            dl.chart-legend {
                div.read { dt { "Read" } dd { (history.format_current(metric, Direction::Read)) } }
                div.write { dt { "Write" } dd { (history.format_current(metric, Direction::Write)) } }
            }
            div.chart-area title=(description) {
                div.chart-y aria-hidden="true" {
                    span { (metric.format_tick(value_max)) }
                    span { (metric.format_tick(value_max / 2.0)) }
                    span { "0" }
                }
                (chart::plot(&description, axes, &[("read", reads.as_slice()), ("write", writes.as_slice())]))
                div.chart-x aria-hidden="true" {
                    span { (minutes) " min ago" }
                    span { (minutes / 2) " min" }
                    span { "now" }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::IoSample;
    use prost_types::Timestamp;

    use super::*;

    #[test]
    fn stale_rates_are_not_shown_as_current() {
        let rates = Some(IoRates { read_iops: 1500.0, ..IoRates::default() });
        let samples = vec![IoSample { time: Some(Timestamp { seconds: 1000, nanos: 0 }), rates }];
        let statistics = GetIoStatisticsResponse { current: rates, samples, ..Default::default() };

        let fresh = History::new(&statistics, Freshness::Fresh, 1090);
        assert_eq!(fresh.format_current(Metric::Iops, Direction::Read), "1,500");
        assert_eq!(fresh.points(Metric::Latency, Direction::Read), []);

        let stale = History::new(&statistics, Freshness::Stale, 1090);
        assert_eq!(stale.format_current(Metric::Iops, Direction::Read), "Unknown");
        assert_eq!(stale.points(Metric::Iops, Direction::Read), [Point { age_seconds: 90.0, value: 1500.0 }]);
    }
}
