//! Box plots and line plots as SVG, on a white background.
//!
//! A box spans the quartiles and its whiskers reach the minimum and maximum, as in the paper. The `Boxplot` element of
//! plotters is not used, because its whiskers end at 1.5 interquartile ranges even where no measurement lies.

use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};
use testbed_support::outcome::{Context, Result};

use super::table::{quantile, short, sorted};

const WIDTH: i32 = 900;
const HEADER_HEIGHT: i32 = 70;
const TEXT_SIZE: i32 = 17;
const GRID: RGBColor = RGBColor(225, 225, 225);
/// From the palette of Okabe and Ito, which readers with a colour vision deficiency can tell apart.
const COLOURS: [RGBColor; 4] =
    [RGBColor(0, 114, 178), RGBColor(213, 94, 0), RGBColor(0, 158, 115), RGBColor(110, 110, 110)];

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type Drawn = std::result::Result<(), DrawingAreaErrorKind<std::io::Error>>;

/// One chart of a plot.
#[derive(Debug)]
pub struct Panel {
    /// The quantity and its unit.
    pub axis: String,
    pub series: Vec<Series>,
}

/// The measurements of one box, or the points of one line.
#[derive(Debug)]
pub struct Series {
    pub label: String,
    /// An index into the palette.
    pub colour: usize,
    pub values: Vec<f64>,
}

/// Draws the panels below each other, with one horizontal box for each series.
pub fn boxes(title: &str, subtitle: &str, panels: &[Panel]) -> Result<String> {
    let height = |panel: &Panel| 28 * panel.series.len() as i32 + 70;
    render(title, subtitle, panels.iter().map(height).sum(), |root, body| {
        let mut rest = body.clone();
        for panel in panels {
            let (area, below) = rest.split_vertically(height(panel));
            draw_boxes(root, &area, panel)?;
            rest = below;
        }
        Ok(())
    })
}

/// Draws the panels in two columns. Each series has one value for each of `xs`, which ascend on a logarithmic axis;
/// NaN stands for a missing value.
pub fn lines(title: &str, subtitle: &str, x_axis: &str, xs: &[usize], panels: &[Panel]) -> Result<String> {
    let rows = panels.len().div_ceil(2);
    render(title, subtitle, 260 * rows as i32, |root, body| {
        let areas = body.split_evenly((rows, 2));
        areas.iter().zip(panels).try_for_each(|(area, panel)| draw_lines(root, area, x_axis, xs, panel))
    })
}

/// Draws the header, and calls `draw` with the whole image and with the area below the header.
fn render(
    title: &str,
    subtitle: &str,
    body_height: i32,
    draw: impl FnOnce(&Area<'_>, &Area<'_>) -> Drawn,
) -> Result<String> {
    let mut svg = String::new();
    let size = (WIDTH as u32, (HEADER_HEIGHT + body_height) as u32);
    let root = SVGBackend::with_string(&mut svg, size).into_drawing_area();
    let whole = || -> Drawn {
        root.fill(&WHITE)?;
        root.draw_text(title, &text(23, HPos::Center), (WIDTH / 2, 22))?;
        root.draw_text(subtitle, &text(15, HPos::Center), (WIDTH / 2, 48))?;
        draw(&root, &root.split_vertically(HEADER_HEIGHT).1)?;
        root.present()
    };
    whole().context(title)?;
    drop(root);
    Ok(svg)
}

fn draw_boxes(root: &Area<'_>, area: &Area<'_>, panel: &Panel) -> Drawn {
    let (rows, range) = (panel.series.len() as f64, panel.range());
    let mut chart = ChartBuilder::on(area)
        .margin_left(300)
        .margin_right(130)
        .margin_bottom(20)
        .x_label_area_size(50)
        .build_cartesian_2d(range.clone(), 0.0..rows)?;
    chart
        .configure_mesh()
        .disable_y_mesh()
        .max_light_lines(0)
        .bold_line_style(GRID)
        .x_labels(8)
        .x_label_formatter(&tick)
        .x_desc(&panel.axis)
        .label_style(("sans-serif", TEXT_SIZE))
        .draw()?;
    for (row, series) in panel.series.iter().enumerate() {
        let pixel = |value: f64| chart.backend_coord(&(value, rows - row as f64 - 0.5));
        let ((left, y), (right, _)) = (pixel(range.start), pixel(range.end));
        root.draw_text(&series.label, &text(TEXT_SIZE, HPos::Right), (left - 10, y))?;
        let values = sorted(&series.values);
        let Some(middle) = quantile(&values, 0.5) else { continue };
        let [min, lower, median, upper, max] =
            [0.0, 0.25, 0.5, 0.75, 1.0].map(|q| pixel(quantile(&values, q).unwrap_or(middle)).0);
        let colour = series.rgb();
        let corners = [(lower, y - 9), (upper, y + 9)];
        root.draw(&Rectangle::new(corners, colour.mix(0.3).filled()))?;
        root.draw(&Rectangle::new(corners, colour))?;
        for (from, to, width) in [
            ((min, y), (lower, y), 1),
            ((upper, y), (max, y), 1),
            ((min, y - 5), (min, y + 5), 1),
            ((max, y - 5), (max, y + 5), 1),
            ((median, y - 9), (median, y + 9), 3),
        ] {
            root.draw(&PathElement::new([from, to], colour.stroke_width(width)))?;
        }
        let label = format!("median {}", short(middle));
        root.draw_text(&label, &text(TEXT_SIZE, HPos::Left), (right + 10, y))?;
    }
    Ok(())
}

fn draw_lines(root: &Area<'_>, area: &Area<'_>, x_axis: &str, xs: &[usize], panel: &Panel) -> Drawn {
    let logs: Vec<f64> = xs.iter().map(|&x| (x as f64).log10()).collect();
    let (Some(first), Some(last)) = (logs.first(), logs.last()) else { return Ok(()) };
    let (range, x_range) = (panel.range(), first - 0.2..last + 0.2);
    let mut chart = ChartBuilder::on(area)
        .caption(&panel.axis, ("sans-serif", TEXT_SIZE + 1))
        .margin(12)
        .x_label_area_size(45)
        .y_label_area_size(55)
        .build_cartesian_2d(x_range.clone(), range.clone())?;
    chart
        .configure_mesh()
        .disable_x_mesh()
        .max_light_lines(0)
        .bold_line_style(GRID)
        .x_labels(0)
        .y_labels(6)
        .y_label_formatter(&tick)
        .x_desc(x_axis)
        .label_style(("sans-serif", TEXT_SIZE))
        .draw()?;
    for (count, &log) in xs.iter().zip(&logs) {
        let (x, y) = chart.backend_coord(&(log, range.start));
        root.draw_text(&count.to_string(), &text(TEXT_SIZE, HPos::Center), (x, y + 14))?;
    }
    let (left, top) = chart.backend_coord(&(x_range.start, range.end));
    for (row, series) in panel.series.iter().enumerate() {
        let colour = series.rgb();
        let all = logs.iter().copied().zip(series.values.iter().copied());
        let points: Vec<(f64, f64)> = all.filter(|(_, y)| y.is_finite()).collect();
        chart.draw_series(points.iter().map(|&point| Circle::new(point, 4, colour.filled())))?;
        chart.draw_series(LineSeries::new(points, colour.stroke_width(2)))?;
        if panel.series.len() > 1 {
            let style = text(TEXT_SIZE, HPos::Left).color(&colour);
            root.draw_text(&series.label, &style, (left + 10, top + 10 + 17 * row as i32))?;
        }
    }
    Ok(())
}

impl Panel {
    /// Returns a range that contains zero and all values.
    fn range(&self) -> std::ops::Range<f64> {
        let finite = self.series.iter().flat_map(|series| &series.values).filter(|value| value.is_finite());
        let (low, high) = finite.fold((0.0, 0.0), |(low, high), &value| (value.min(low), value.max(high)));
        if low < high { low * 1.08..high * 1.08 } else { 0.0..1.0 }
    }
}

impl Series {
    fn rgb(&self) -> RGBColor {
        COLOURS[self.colour % COLOURS.len()]
    }
}

fn text(size: i32, anchor: HPos) -> TextStyle<'static> {
    TextStyle::from(("sans-serif", size).into_font()).pos(Pos::new(anchor, VPos::Center))
}

/// Formats an axis label without rounding errors and trailing zeros.
fn tick(value: &f64) -> String {
    ((value * 1e6).round() / 1e6 + 0.0).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn panel(values: &[f64]) -> Panel {
        let series = vec![Series { label: "a & b".into(), colour: 5, values: values.to_vec() }];
        Panel { axis: "time, s".into(), series }
    }

    #[test]
    fn boxes_show_labels_and_medians() {
        let svg = boxes("title", "subtitle", &[panel(&[-1.0, 2.0, 30.0]), panel(&[])]).unwrap();
        for wanted in ["a &amp; b", "time, s", "median 2.00"] {
            assert!(svg.contains(wanted), "{wanted} is missing");
        }
        assert_eq!(svg.matches("median").count(), 1);
    }

    #[test]
    fn lines_skip_missing_values() {
        let svg = lines("title", "subtitle", "tunnels", &[1, 10, 100], &[panel(&[1.0, f64::NAN, 3.0])]);
        assert_eq!(svg.unwrap().matches("<circle").count(), 2);
    }
}
