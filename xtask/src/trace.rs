//! `cargo xtask trace`: draws `docs/trace.svg`, the spans of one request, from `docs/trace.tsv`.
//!
//! ```text
//! etcd  fdatasync      ░░░░░▓▓▓▓▓▓░░  412 µs     bar from the span's start to its end, on a linear scale
//! ```
//! The test of `compat-tests/kube/traces_test.go` records the table: depth, service, name, start and duration in
//! microseconds, in a line for each span.
//!
//! A crate for plots, such as plotters, has no chart of nested spans.

use std::fmt::Write;

const WIDTH: f64 = 1000.0;
/// Where the bars begin and end; left of them the names, right the durations.
const LEFT: f64 = 410.0;
const RIGHT: f64 = 920.0;
const LINE: f64 = 20.0;
const HEAD: f64 = 36.0;
const INDENT: f64 = 12.0;

const INK: &str = "#24292f";
const FAINT: &str = "#d0d7de";
/// Colours of the services, in the order in which they appear.
const COLOURS: [&str; 3] = ["#2b6cb0", "#2f855a", "#b7791f"];

/// One line of the table.
struct Span<'a> {
    depth: f64,
    service: &'a str,
    name: &'a str,
    start: f64,
    duration: f64,
}

/// Draws the picture.
pub(crate) fn run() -> Result<(), String> {
    let docs = crate::root().join("docs");
    let failed = |error: std::io::Error| format!("docs/trace: {error}");
    let table = std::fs::read_to_string(docs.join("trace.tsv")).map_err(failed)?;
    std::fs::write(docs.join("trace.svg"), draw(&table)?).map_err(failed)
}

fn draw(table: &str) -> Result<String, String> {
    let spans = table.lines().map(read).collect::<Option<Vec<Span>>>();
    let spans =
        spans.ok_or("docs/trace.tsv: a line has not five columns, or no numbers in them")?;
    let end = spans.iter().map(|span| span.start + span.duration).fold(1.0, f64::max);
    let height = HEAD + spans.len() as f64 * LINE + LINE / 2.0;
    let mut services: Vec<&str> = Vec::new();
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{WIDTH}\" height=\"{height}\" \
         viewBox=\"0 0 {WIDTH} {height}\" font-family=\"sans-serif\" font-size=\"12\" fill=\"{INK}\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"#ffffff\"/>\n"
    );
    for (at, span) in spans.iter().enumerate() {
        if !services.contains(&span.service) {
            services.push(span.service);
        }
        let service = services.iter().position(|known| *known == span.service).unwrap_or(0);
        bar(&mut svg, span, HEAD + at as f64 * LINE, end, COLOURS[service % COLOURS.len()]);
    }
    for (at, service) in services.iter().enumerate() {
        let (x, colour) = (10.0 + at as f64 * 150.0, COLOURS[at % COLOURS.len()]);
        let _ = writeln!(
            svg,
            "<rect x=\"{x}\" y=\"10\" width=\"12\" height=\"12\" fill=\"{colour}\"/>"
        );
        text(&mut svg, x + 18.0, 20.0, service);
    }
    svg.push_str("</svg>\n");
    Ok(svg)
}

fn read(line: &str) -> Option<Span<'_>> {
    let columns: Vec<&str> = line.split('\t').collect();
    let [depth, service, name, start, duration] = columns[..] else { return None };
    let number = |text: &str| text.parse::<f64>().ok();
    Some(Span {
        depth: number(depth)?,
        service,
        name,
        start: number(start)?,
        duration: number(duration)?,
    })
}

fn bar(svg: &mut String, span: &Span<'_>, top: f64, end: f64, colour: &str) {
    let scale = (RIGHT - LEFT) / end;
    let (x, width) = (LEFT + span.start * scale, (span.duration * scale).max(1.0));
    // Writing to a String cannot fail, here and above.
    let _ = writeln!(
        svg,
        "<line x1=\"{LEFT}\" y1=\"{top:.1}\" x2=\"{RIGHT}\" y2=\"{top:.1}\" stroke=\"{FAINT}\"/>\n\
         <rect x=\"{x:.1}\" y=\"{:.1}\" width=\"{width:.1}\" height=\"{:.1}\" fill=\"{colour}\"/>",
        top + 4.0,
        LINE - 8.0
    );
    text(svg, 10.0 + span.depth * INDENT, top + 14.0, span.name);
    let duration = match span.duration {
        micros if micros < 1000.0 => format!("{micros:.0} µs"),
        micros => format!("{:.1} ms", micros / 1000.0),
    };
    text(svg, RIGHT + 8.0, top + 14.0, &duration);
}

fn text(svg: &mut String, x: f64, y: f64, words: &str) {
    let words = words.replace('&', "&amp;").replace('<', "&lt;");
    let _ = writeln!(svg, "<text x=\"{x:.1}\" y=\"{y:.1}\">{words}</text>");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_span_has_a_bar_in_the_colour_of_its_service() {
        let svg = draw("0\tapiserver\tCreate\t0\t2000\n1\tetcd\tput\t500\t1000\n").unwrap();
        for (service, colour) in ["apiserver", "etcd"].iter().zip(COLOURS) {
            assert!(svg.contains(&format!(">{service}</text>")), "{svg}");
            assert_eq!(svg.matches(colour).count(), 2, "its bar and its name: {svg}");
        }
        assert!(svg.contains(">2.0 ms<"), "{svg}");
    }

    #[test]
    fn the_picture_of_the_documents_is_that_of_its_table() {
        let read = |name| std::fs::read_to_string(crate::root().join("docs").join(name)).unwrap();
        let drawn = draw(&read("trace.tsv")).unwrap();
        assert!(drawn == read("trace.svg"), "run cargo xtask trace");
    }
}
