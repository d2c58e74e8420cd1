//! Bar charts in SVG. Their background is opaque, so that they are legible on a dark page too.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

const FONT: (&str, u32) = ("sans-serif", 16);
const TITLE_FONT: (&str, u32) = (FONT.0, 20);
const WIDTH_PX: u32 = 720;

/// Returns `target/bench/NAME.svg`, after creating its directory.
fn output_path(name: &str) -> PathBuf {
    let directory = ashlar_tests::target_directory().join("bench");
    fs::create_dir_all(&directory).expect("create the plot directory");
    directory.join(format!("{name}.svg"))
}

/// The first contender stands out. The others differ in brightness as well as in hue. Blue and orange are from the
/// Okabe-Ito palette, which is distinguishable with color blindness.
const BAR_COLORS: [RGBColor; 3] = [RGBColor(0, 114, 178), RGBColor(110, 110, 110), RGBColor(230, 159, 0)];
const MARGIN_PX: i32 = 16;
/// The height of a line of text, and of a bar with its gap.
const LINE_PX: i32 = 20;
const BAR_HEIGHT_PX: i32 = 16;
/// The bars start here, after the names of the groups.
const BARS_LEFT_PX: i32 = 210;
/// Leaves room for a label after the longest bar.
const BAR_LENGTH_MAX_PX: f64 = 400.0;
const LEGEND_ENTRY_PX: i32 = 110;

/// Horizontal bars for three contenders, in groups whose values may differ in magnitude.
///
/// Each group is scaled so that the bar of the reference has the same length in all groups. Labels give the absolute
/// value and the ratio to the reference.
#[derive(Debug)]
pub(crate) struct BarChart {
    pub(crate) title: String,
    pub(crate) contenders: [&'static str; 3],
    /// An index into `contenders`.
    pub(crate) reference: usize,
    pub(crate) groups: Vec<BarGroup>,
}

#[derive(Debug)]
pub(crate) struct BarGroup {
    pub(crate) name: &'static str,
    /// Positive, and in the order of the contenders.
    pub(crate) values: [f64; 3],
}

impl BarChart {
    /// Writes `target/bench/NAME.svg` and returns its path.
    pub(crate) fn save(&self, name: &str) -> PathBuf {
        let path = output_path(name);
        self.draw(&path).expect("draw the chart");
        path
    }

    fn ratios(&self, group: &BarGroup) -> [f64; 3] {
        group.values.map(|value| value / group.values[self.reference])
    }

    fn draw(&self, path: &Path) -> Result<(), Box<dyn Error>> {
        let middle_left = Pos::new(HPos::Left, VPos::Center);
        let text = TextStyle::from(FONT.into_font()).pos(middle_left);
        let title = TextStyle::from(TITLE_FONT.into_font()).pos(middle_left);
        let bar = |left: i32, middle: i32, length: i32, color: RGBColor| {
            let corners = [(left, middle - BAR_HEIGHT_PX / 2), (left + length, middle + BAR_HEIGHT_PX / 2)];
            Rectangle::new(corners, color.filled())
        };
        // The heading and the legend take five lines. Each group takes three, and a blank one.
        let height = LINE_PX * (5 + 4 * self.groups.len() as i32);
        let area = SVGBackend::new(path, (WIDTH_PX, height as u32)).into_drawing_area();
        area.fill(&WHITE)?;

        area.draw_text(&self.title, &title, (MARGIN_PX, LINE_PX))?;
        let reference = self.contenders[self.reference];
        let scale =
            format!("Each group is scaled to its bar for {reference}. The labels give absolute values.");
        area.draw_text(&scale, &text, (MARGIN_PX, 2 * LINE_PX))?;
        let legend_y = 7 * LINE_PX / 2;
        for (index, name) in self.contenders.iter().enumerate() {
            let left = BARS_LEFT_PX + index as i32 * LEGEND_ENTRY_PX;
            area.draw(&bar(left, legend_y, BAR_HEIGHT_PX, BAR_COLORS[index]))?;
            area.draw_text(name, &text, (left + BAR_HEIGHT_PX + 6, legend_y))?;
        }

        let ratio_max = self.groups.iter().flat_map(|group| self.ratios(group)).fold(1.0, f64::max);
        let mut y = 5 * LINE_PX;
        for group in &self.groups {
            area.draw_text(group.name, &text, (MARGIN_PX, y + LINE_PX))?;
            for (index, ratio) in self.ratios(group).into_iter().enumerate() {
                let length = (ratio / ratio_max * BAR_LENGTH_MAX_PX).round() as i32;
                area.draw(&bar(BARS_LEFT_PX, y, length, BAR_COLORS[index]))?;
                let value = group.values[index];
                let label = if index == self.reference {
                    format!("{value:.0}")
                } else {
                    format!("{value:.0} ({ratio:.2}×)")
                };
                area.draw_text(&label, &text, (BARS_LEFT_PX + length + 6, y))?;
                y += LINE_PX;
            }
            y += LINE_PX;
        }
        Ok(area.present()?)
    }
}
