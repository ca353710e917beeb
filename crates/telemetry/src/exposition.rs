//! Writes the text format of Prometheus.
//!
//! Samples can be added in any order. They are printed by metric, in the order of [`TABLE`], each metric with its help
//! text and type. A metric without samples is not printed.
//!
//! Most samples are read at the scrape, and two ports show the same histograms under different names. An adapter to the registry of
//! the crate `prometheus` would be as long as this code, and `prometheus-client` prints the bucket `le="0.00005"` as `le="5e-05"`.

use std::collections::BTreeMap;
use std::fmt::Write;

use crate::instruments::Histogram;
use crate::table::{Metric, TABLE};

pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The response to one scrape.
#[derive(Debug, Default)]
pub struct Exposition {
    /// The lines of each metric, by its name.
    samples: BTreeMap<&'static str, String>,
}

impl Exposition {
    /// Adds a sample of a gauge or a counter. `labels` are the values, in the order of the metric's labels.
    ///
    /// Panics if the number of values does not match the metric.
    pub fn set(&mut self, metric: &'static Metric, labels: &[&str], value: f64) {
        let labels = labels_text(metric, labels, None);
        let lines = self.samples.entry(metric.name).or_default();
        // Writing to a string cannot fail.
        writeln!(lines, "{}{labels} {value}", metric.name).ok();
    }

    /// Like [`Exposition::set`], for integers.
    pub fn count(&mut self, metric: &'static Metric, labels: &[&str], value: u64) {
        let labels = labels_text(metric, labels, None);
        let lines = self.samples.entry(metric.name).or_default();
        writeln!(lines, "{}{labels} {value}", metric.name).ok();
    }

    /// Adds 1 for the value `present` and 0 for the other values in `all`.
    pub fn one_of(&mut self, metric: &'static Metric, all: &[&str], present: Option<&str>) {
        for value in all {
            self.count(metric, &[value], u64::from(present == Some(*value)));
        }
    }

    pub fn histogram(&mut self, metric: &'static Metric, labels: &[&str], histogram: &Histogram) {
        let name = metric.name;
        let mut text = String::new();
        let mut total = 0;
        for (bound, count) in histogram.buckets() {
            total += count;
            let bound = bound.map_or_else(|| "+Inf".to_owned(), |seconds| seconds.to_string());
            let labels = labels_text(metric, labels, Some(&bound));
            writeln!(text, "{name}_bucket{labels} {total}").ok();
        }
        let labels = labels_text(metric, labels, None);
        writeln!(text, "{name}_sum{labels} {}", histogram.sum_seconds()).ok();
        writeln!(text, "{name}_count{labels} {total}").ok();
        self.samples.entry(name).or_default().push_str(&text);
    }

    pub fn render(&self) -> String {
        self.render_table(TABLE)
    }

    pub fn render_table(&self, table: &[&Metric]) -> String {
        let mut text = String::new();
        for metric in table {
            if let Some(lines) = self.samples.get(metric.name) {
                writeln!(text, "# HELP {} {}", metric.name, metric.help).ok();
                writeln!(text, "# TYPE {} {}", metric.name, metric.kind.as_str()).ok();
                text.push_str(lines);
            }
        }
        text
    }
}

fn labels_text(metric: &Metric, values: &[&str], bound: Option<&str>) -> String {
    assert_eq!(metric.labels.len(), values.len(), "the labels of {} are {:?}", metric.name, metric.labels);
    let pairs = metric.labels.iter().copied().zip(values.iter().copied()).chain(bound.map(|bound| ("le", bound)));
    let pairs: Vec<String> = pairs.map(|(label, value)| format!("{label}=\"{}\"", escape(value))).collect();
    if pairs.is_empty() { String::new() } else { format!("{{{}}}", pairs.join(",")) }
}

fn escape(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::table;

    #[test]
    fn samples_are_grouped_by_metric_in_the_order_of_the_table() {
        let mut out = Exposition::default();
        out.count(&table::PROCESS_FDS, &[], 7);
        out.one_of(&table::ROLE, &["standby", "primary"], Some("primary"));
        out.set(&table::MEMBER_LAG, &["a\"b"], 1.5);
        let text = out.render();
        let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with("# HELP")).collect();
        assert_eq!(
            lines,
            [
                "# TYPE understudy_role gauge",
                "understudy_role{role=\"standby\"} 0",
                "understudy_role{role=\"primary\"} 1",
                "# TYPE understudy_member_lag_bytes gauge",
                "understudy_member_lag_bytes{member=\"a\\\"b\"} 1.5",
                "# TYPE understudy_process_open_fds gauge",
                "understudy_process_open_fds 7",
            ]
        );
    }

    #[test]
    fn buckets_are_cumulative() {
        let histogram = Histogram::default();
        for ms in [0, 1, 3, 60_000] {
            histogram.record(Duration::from_millis(ms));
        }
        let mut out = Exposition::default();
        out.histogram(&table::COMMIT_SECONDS, &["on"], &histogram);
        let text = out.render();
        for line in [
            "understudy_commit_seconds_bucket{level=\"on\",le=\"0.00005\"} 1",
            "understudy_commit_seconds_bucket{level=\"on\",le=\"0.001\"} 2",
            "understudy_commit_seconds_bucket{level=\"on\",le=\"0.005\"} 3",
            "understudy_commit_seconds_bucket{level=\"on\",le=\"30\"} 3",
            "understudy_commit_seconds_bucket{level=\"on\",le=\"+Inf\"} 4",
            "understudy_commit_seconds_sum{level=\"on\"} 60.004",
            "understudy_commit_seconds_count{level=\"on\"} 4",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
        }
    }
}
