//! Draws SVG charts: bars for the `run` subcommand, and lines for `sweep`.

use std::collections::BTreeMap;

/// A result row, keyed by column name.
pub(crate) type Row = BTreeMap<String, String>;

const WIDTH: f64 = 960.0;
/// The left and right edges of the plot area.
const LEFT: f64 = 240.0;
const RIGHT: f64 = WIDTH - 130.0;
const TOP: f64 = 60.0;
/// Height of one bar with its gap.
const STEP: f64 = 18.0;
/// The axis range as powers of ten, from 0.1 ms to 100 s.
const DECADES: (i32, i32) = (-1, 5);

fn x(ms: f64) -> f64 {
    let (low, high) = (f64::from(DECADES.0), f64::from(DECADES.1));
    let fraction = (ms.max(1e-3).log10().clamp(low, high) - low) / (high - low);
    LEFT + (RIGHT - LEFT) * fraction
}

/// Draws each row as a bar from p50 to p99 on a logarithmic scale, with a mark at p99.9. Rows without latencies get a
/// label but no bar.
pub(crate) fn ladder(rows: &[Row]) -> String {
    let height = TOP + STEP * f64::from(u32::try_from(rows.len()).unwrap_or(u32::MAX)) + 20.0;
    let mut parts = vec![
        header(height),
        text(
            10.0,
            24.0,
            "start",
            "latency by profile: bar from p50 to p99, mark at p99.9; operations per second on the right",
        ),
    ];
    for decade in DECADES.0..=DECADES.1 {
        let (at, ms) = (x(10_f64.powi(decade)), 10_f64.powi(decade));
        parts.push(format!(
            "<line x1=\"{at:.1}\" y1=\"{TOP}\" x2=\"{at:.1}\" y2=\"{:.1}\" stroke=\"#dddddd\"/>",
            height - 20.0
        ));
        parts.push(text(at, TOP - 8.0, "middle", &format!("{ms} ms")));
    }
    let mut y = TOP + STEP / 2.0;
    for row in rows {
        parts.extend(bar(row, y));
        y += STEP;
    }
    parts.push("</svg>\n".to_owned());
    parts.join("\n")
}

fn bar(row: &Row, y: f64) -> Vec<String> {
    let field = |name: &str| row.get(name).map_or("-", String::as_str);
    let number = |name: &str| field(name).parse::<f64>().ok();
    let name = format!("{}, {} nodes, {}", field("profile"), field("nodes"), field("engine"));
    let mut parts = vec![text(LEFT - 8.0, y + 4.0, "end", &name)];
    let colour = if field("engine") == "redis" { "#d95f02" } else { "#1b6ca8" };
    if let (Some(p50), Some(p99)) = (number("p50_ms"), number("p99_ms")) {
        let (from, to) = (x(p50), x(p99));
        let width = (to - from).max(2.0);
        parts.push(format!(
            "<rect x=\"{from:.1}\" y=\"{:.1}\" width=\"{width:.1}\" height=\"10\" fill=\"{colour}\"/>",
            y - 5.0
        ));
    }
    if let Some(at) = number("p99_9_ms").map(x) {
        parts.push(format!(
            "<line x1=\"{at:.1}\" y1=\"{:.1}\" x2=\"{at:.1}\" y2=\"{:.1}\" stroke=\"#444444\"/>",
            y - 6.0,
            y + 6.0
        ));
    }
    parts.push(text(RIGHT + 8.0, y + 4.0, "start", &format!("{}/s", field("per_second"))));
    parts
}

/// One line of a [`Panel`].
pub(crate) struct Line {
    pub(crate) label: String,
    pub(crate) colour: &'static str,
    /// The x and y values, in the order of x.
    pub(crate) points: Vec<(f64, f64)>,
}

/// A line chart. Its y axis starts at 0, or at 1 if it is logarithmic.
pub(crate) struct Panel {
    pub(crate) title: String,
    pub(crate) lines: Vec<Line>,
    pub(crate) is_logarithmic: bool,
}

/// The size of a panel's plot area, and the height of a row with its title, labels and legend.
const PANEL_WIDTH: f64 = 390.0;
const PANEL_HEIGHT: f64 = 220.0;
const ROW_HEIGHT: f64 = 330.0;

/// Draws rows of two line charts. The last chart of each row supplies its legend.
pub(crate) fn panels(rows: &[[Panel; 2]], x_label: &str) -> String {
    let mut parts = vec![header(ROW_HEIGHT * rows.len() as f64)];
    for (index, [first, second]) in rows.iter().enumerate() {
        let top = ROW_HEIGHT * index as f64 + 35.0;
        parts.extend(panel(first, 50.0, top, x_label));
        parts.extend(panel(second, WIDTH / 2.0 + 50.0, top, x_label));
        for (column, line) in second.lines.iter().enumerate() {
            let x = 50.0 + 260.0 * column as f64;
            let y = top + PANEL_HEIGHT + 58.0;
            parts.push(dot(x, y - 4.0, line.colour));
            parts.push(text(x + 10.0, y, "start", &line.label));
        }
    }
    parts.push("</svg>\n".to_owned());
    parts.join("\n")
}

fn panel(panel: &Panel, left: f64, top: f64, x_label: &str) -> Vec<String> {
    let points = || panel.lines.iter().flat_map(|line| &line.points);
    let x_max = points().map(|(x, _)| *x).fold(1.0, f64::max);
    let y_max = points().map(|(_, y)| *y).fold(2.0, f64::max).log2().ceil().exp2();
    let ticks: Vec<f64> = if panel.is_logarithmic {
        std::iter::successors(Some(1.0), |tick| Some(tick * 2.0)).take_while(|tick| *tick <= y_max).collect()
    } else {
        (0..=4).map(|step| y_max * f64::from(step) / 4.0).collect()
    };
    let bottom = top + PANEL_HEIGHT;
    let to_x = |x: f64| left + PANEL_WIDTH * x / x_max;
    let to_y = |y: f64| bottom - PANEL_HEIGHT * if panel.is_logarithmic { y.max(1.0).log(y_max) } else { y / y_max };

    let mut parts = vec![
        text(left, top - 14.0, "start", &panel.title),
        text(left + PANEL_WIDTH / 2.0, bottom + 34.0, "middle", x_label),
    ];
    for tick in ticks {
        let y = to_y(tick);
        parts.push(format!("<path d=\"M{left:.1} {y:.1}h{PANEL_WIDTH}\" stroke=\"#dddddd\"/>"));
        parts.push(text(left - 8.0, y + 4.0, "end", &tick.to_string()));
    }
    let mut x_ticks: Vec<f64> = points().map(|(x, _)| *x).collect();
    x_ticks.sort_by(f64::total_cmp);
    x_ticks.dedup();
    for tick in x_ticks {
        parts.push(text(to_x(tick), bottom + 16.0, "middle", &tick.to_string()));
    }

    for Line { colour, points, .. } in &panel.lines {
        let corners: Vec<String> = points.iter().map(|(x, y)| format!("{:.1},{:.1}", to_x(*x), to_y(*y))).collect();
        let corners = corners.join(" ");
        parts.push(format!("<polyline points=\"{corners}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"2\"/>"));
        parts.extend(points.iter().map(|(x, y)| dot(to_x(*x), to_y(*y), colour)));
    }
    parts
}

/// Opens a drawing with a white background.
fn header(height: f64) -> String {
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" font-family=\"sans-serif\" font-size=\"11\">\n\
         <rect width=\"{WIDTH}\" height=\"{height}\" fill=\"white\"/>"
    )
}

fn dot(x: f64, y: f64, colour: &str) -> String {
    format!("<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"3.5\" fill=\"{colour}\"/>")
}

fn text(x: f64, y: f64, anchor: &str, label: &str) -> String {
    let label = label.replace('&', "&amp;").replace('<', "&lt;");
    format!("<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\">{label}</text>")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_without_latencies_have_no_bar() {
        let row = |p50: &str| {
            let fields = [("profile", "a<b"), ("nodes", "3"), ("engine", "redis"), ("p50_ms", p50), ("p99_ms", "900")];
            fields.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect::<Row>()
        };
        let drawn = ladder(&[row("50"), row("-")]);
        assert_eq!(drawn.matches("height=\"10\"").count(), 1);
        assert_eq!(drawn.matches("a&lt;b, 3 nodes, redis").count(), 2);
        assert!(x(50.0) < x(900.0) && x(0.0) == LEFT && x(1e9) == RIGHT);
    }
}
