//! Line charts in SVG.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

use plotters::prelude::*;

/// From the Okabe-Ito palette, which is distinguishable with color blindness.
const COLORS: [RGBColor; 4] =
    [RGBColor(86, 180, 233), RGBColor(0, 114, 178), RGBColor(230, 159, 0), RGBColor(213, 94, 0)];
const FONT: (&str, u32) = ("sans-serif", 16);

#[derive(Debug)]
pub(crate) struct Plot {
    title: &'static str,
    x_axis: &'static str,
    y_axis: &'static str,
    /// The name and the points of each line.
    series: Vec<(String, Vec<(f64, f64)>)>,
}

impl Plot {
    pub(crate) fn new(title: &'static str, x_axis: &'static str, y_axis: &'static str) -> Self {
        Self { title, x_axis, y_axis, series: Vec::new() }
    }

    /// Appends a point to a series, creating the series if necessary.
    pub(crate) fn add(&mut self, series: String, x: usize, y: f64) {
        match self.series.iter_mut().find(|(name, _)| *name == series) {
            Some((_, points)) => points.push((x as f64, y)),
            None => self.series.push((series, vec![(x as f64, y)])),
        }
    }

    /// Writes `target/bench/NAME.svg` and returns its path.
    pub(crate) fn save(&self, name: &str) -> PathBuf {
        let directory = ashlar_tests::target_directory().join("bench");
        fs::create_dir_all(&directory).expect("create the plot directory");
        let path = directory.join(format!("{name}.svg"));
        self.draw(&path).expect("draw the plot");
        path
    }

    fn draw(&self, path: &Path) -> Result<(), Box<dyn Error>> {
        let mut x_max = 1.0_f64;
        let mut y_max = 1.0_f64;
        for &(x, y) in self.series.iter().flat_map(|(_, points)| points) {
            x_max = x_max.max(x);
            y_max = y_max.max(y);
        }
        let area = SVGBackend::new(path, (720, 400)).into_drawing_area();
        area.fill(&WHITE)?;
        // The space above the highest point is for the legend.
        let mut chart = ChartBuilder::on(&area)
            .caption(self.title, (FONT.0, 20))
            .margin(14)
            .x_label_area_size(44)
            .y_label_area_size(60)
            .build_cartesian_2d(0..x_max as i32, 0.0..y_max * 1.6)?;
        chart
            .configure_mesh()
            .max_light_lines(1)
            .label_style(FONT)
            .x_desc(self.x_axis)
            .y_desc(self.y_axis)
            .draw()?;
        for ((name, points), color) in self.series.iter().zip(COLORS.iter().cycle()) {
            let style = color.filled().stroke_width(2);
            chart
                .draw_series(
                    LineSeries::new(points.iter().map(|&(x, y)| (x as i32, y)), style).point_size(3),
                )?
                .label(name)
                .legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], style));
        }
        let mut legend = chart.configure_series_labels();
        legend.position(SeriesLabelPosition::UpperLeft).label_font(FONT).background_style(WHITE).draw()?;
        Ok(area.present()?)
    }
}
