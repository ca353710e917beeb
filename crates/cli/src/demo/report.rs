//! The output of the demo: text while it runs, and optionally the result as one line of JSON.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use serde::Serialize;
use understudy_api::v1::TimelineEntry;
use understudy_types::{Lsn, TimelineId, millis};

use super::args::DemoArgs;
use super::cluster::{Cluster, NAMES};
use super::kill::Kill;
use super::load::Ledger;
use super::verify::VerifySummary;
use crate::output::{Printer, Report, one_line};

#[derive(Debug, Clone, Serialize)]
pub struct Summary {
    /// The number of records whose commit was acknowledged at level `on`.
    pub acknowledged: u64,
    /// The number of acknowledged records that are missing or different on at least one node.
    pub lost: u64,
    /// The number of request ids with two commit records in the WAL.
    pub duplicated: u64,
    /// Whether at least one WAL segment was compared on all nodes and all bytes below the safe LSN are equal.
    pub identical_segments: bool,
    pub endpoints: Vec<String>,
    /// The URL of the console; `None` if the servers have none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub console: Option<String>,
    /// Contains the nodes' data directories and logs.
    pub data_dir: String,
    pub kills: Vec<Kill>,
    #[serde(skip)]
    verified: VerifySummary,
}

impl Summary {
    pub fn new(cluster: &Cluster, ledger: &Ledger, verified: VerifySummary, kills: Vec<Kill>) -> Summary {
        Summary {
            acknowledged: ledger.values.len() as u64,
            lost: verified.lost,
            duplicated: verified.wal.duplicated.len() as u64,
            identical_segments: verified.wal.identical(),
            endpoints: cluster.endpoints(),
            console: cluster.console(),
            data_dir: cluster.dir().display().to_string(),
            kills,
            verified,
        }
    }

    /// Whether nothing was lost or duplicated, all WAL files are equal, and every killed node rejoined.
    pub fn is_good(&self) -> bool {
        self.lost == 0 && self.duplicated == 0 && self.identical_segments && self.kills.iter().all(|kill| kill.rejoined)
    }
}

/// Prints the text output to standard output, or to standard error if standard output is reserved for JSON.
#[derive(Debug, Clone, Copy)]
pub struct Narrator {
    printer: Printer,
}

impl Narrator {
    pub fn new(printer: Printer) -> Narrator {
        Narrator { printer }
    }

    /// A closed pipe does not end the demo, which must still stop its servers.
    fn line(self, line: &str) {
        self.printer.print(Report::empty().text(one_line(line) + "\n").json_notes([line])).ok();
    }

    fn item(self, name: &str, text: &str) {
        self.line(&format!("  {name:<12}  {text}"));
    }

    pub fn begin(self, args: &DemoArgs, cluster: &Cluster, input: &Path) {
        self.line(&format!(
            "starting {} servers on 127.0.0.1; {} commits in flight at level on",
            NAMES.len(),
            args.in_flight
        ));
        if cfg!(debug_assertions) && args.server.is_none() {
            self.item("binary", "not a release build: rates are lower, and gaps are longer");
        }
        self.item("directory", &cluster.dir().display().to_string());
        self.item("endpoints", &cluster.endpoints().join(","));
        if let Some(console) = cluster.console() {
            self.item("console", &console);
        }
        self.item("source", &input.display().to_string());
        let rate = match args.rate {
            0 => "unlimited".to_owned(),
            rate => format!("up to {} records/s", grouped(rate.into())),
        };
        self.item("write rate", &rate);
    }

    pub fn settled(self, primary: &str) {
        self.item("primary", &format!("{primary}; both standbys are streaming and in the sync list"));
    }

    pub fn killed(self, number: u32, of: u32, primary: &str, timeline: TimelineId, acknowledged: usize) {
        let acknowledged = grouped(acknowledged as u64);
        self.line("");
        self.line(&format!("kill {number} of {of}: kill -9 {primary}, the primary on timeline {timeline}, after {acknowledged} acknowledged records"));
    }

    pub fn promoted(self, entry: &TimelineEntry, gap: Duration, old: TimelineId) {
        let (node, timeline, at) = (&entry.node, entry.timeline, Lsn::new(entry.switch_lsn));
        self.item("new primary", &format!("{node}, on timeline {timeline} from {at}"));
        self.item("reason", &entry.reason);
        let gap = grouped_ms(gap);
        self.item(
            "write gap",
            &format!("{gap}, from the last acknowledgement on timeline {old} to the first on timeline {timeline}"),
        );
    }

    pub fn rejoined(self, primary: &str, waited: &Result<()>, took: Duration) {
        let took = grouped_ms(took);
        match waited {
            Ok(()) => self.item(
                "rejoined",
                &format!("{primary} is streaming and in the sync list again, {took} after its restart"),
            ),
            Err(error) => self.item("NOT REJOINED", &format!("{primary}, {took} after its restart: {error:#}")),
        }
    }

    pub fn verifying(self, ledger: &Ledger) {
        self.line("");
        self.line(&format!(
            "stopped writing after {} acknowledged records; reading all of them back from every node",
            grouped(ledger.values.len() as u64)
        ));
    }

    pub fn result(self, summary: &Summary) {
        let wal = &summary.verified.wal;
        self.item("acknowledged", &grouped(summary.acknowledged));
        self.item("lost", &format!("{} (missing or different on at least one node)", grouped(summary.lost)));
        let commits = grouped(wal.commits);
        self.item(
            "duplicated",
            &format!(
                "{} (applied twice, according to {commits} commit records in the WAL)",
                grouped(summary.duplicated)
            ),
        );
        let verdict = if wal.identical() { "byte-identical on all nodes" } else { "NOT IDENTICAL" };
        self.item("WAL segments", &format!("{verdict}, {} compared", wal.segments));
        for line in summary.verified.examples.iter().chain(&wal.differences).take(20) {
            self.item("", line);
        }
        if summary.kills.len() > 1 {
            let gaps: Vec<u64> = summary.kills.iter().map(|kill| kill.write_gap_ms).collect();
            self.item("write gaps", &gaps_text(gaps));
        }
    }

    pub fn stopped(self, dir: &Path) {
        self.line("");
        self.line(&format!("The servers are stopped; --keep leaves them running. Data and logs: {}", dir.display()));
    }

    pub fn kept(self, cluster: &Cluster) {
        self.line("");
        let console = cluster.console().map(|url| format!(" Their console is at {url}")).unwrap_or_default();
        self.line(&format!("The servers are still running.{console}"));
        self.line("Try:");
        self.line(&format!("  export UNDERSTUDY_ENDPOINTS={}", cluster.endpoints().join(",")));
        let binary = understudy_types::quoted(&cluster.binary().to_string_lossy());
        for command in ["status", "history", "scan --prefix pass/1/ --limit 10"] {
            self.line(&format!("  {binary} {command}"));
        }
        let processes: Vec<String> = cluster.process_ids().iter().map(u32::to_string).collect();
        self.line("Stop them with:");
        self.line(&format!("  kill {}", processes.join(" ")));
    }
}

fn grouped_ms(duration: Duration) -> String {
    format!("{} ms", grouped(millis(duration)))
}

/// Formats a number with a comma between thousands.
fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

fn gaps_text(mut gaps: Vec<u64>) -> String {
    gaps.sort_unstable();
    let (Some(least), Some(most)) = (gaps.first(), gaps.last()) else { return String::new() };
    let middle = gaps.len() / 2;
    let median = if gaps.len().is_multiple_of(2) { gaps[middle - 1].midpoint(gaps[middle]) } else { gaps[middle] };
    format!("{least} to {most} ms, median {median} ms, {} kills", gaps.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_grouped() {
        assert_eq!([0, 999, 1_000, 1_234_567].map(grouped), ["0", "999", "1,000", "1,234,567"]);
    }

    #[test]
    fn a_path_is_one_word_for_a_shell() {
        assert_eq!(understudy_types::quoted("/usr/bin/understudy"), "/usr/bin/understudy");
        assert_eq!(understudy_types::quoted("/o'neil $x/understudy"), r"'/o'\''neil $x/understudy'");
    }

    #[test]
    fn gaps_are_summarized() {
        assert_eq!(gaps_text(vec![300, 100, 200]), "100 to 300 ms, median 200 ms, 3 kills");
        assert_eq!(gaps_text(vec![300, 100]), "100 to 300 ms, median 200 ms, 2 kills");
    }

    #[test]
    fn the_json_has_the_documented_fields_and_no_others() {
        let kill = Kill {
            primary: "n1".to_owned(),
            promoted: "n2".to_owned(),
            timeline: 2,
            switch_lsn: "0/01000000".to_owned(),
            reason: "gone".to_owned(),
            write_gap_ms: 200,
            rejoined: true,
            rejoin_ms: 900,
        };
        let summary = Summary {
            acknowledged: 5,
            lost: 0,
            duplicated: 0,
            identical_segments: true,
            endpoints: vec!["127.0.0.1:1".to_owned()],
            console: None,
            data_dir: "/data".into(),
            kills: vec![kill],
            verified: VerifySummary::default(),
        };
        assert!(summary.is_good());
        let expected = concat!(
            r#"{"acknowledged":5,"lost":0,"duplicated":0,"identical_segments":true,"endpoints":["127.0.0.1:1"],"data_dir":"/data","#,
            r#""kills":[{"primary":"n1","promoted":"n2","timeline":2,"switch_lsn":"0/01000000","reason":"gone","#,
            r#""write_gap_ms":200,"rejoined":true,"rejoin_ms":900}]}"#
        );
        assert_eq!(serde_json::to_string(&summary).expect("plain data"), expected);
        let mut bad = summary.clone();
        bad.kills[0].rejoined = false;
        assert!(!bad.is_good() && !Summary { lost: 1, ..summary }.is_good());
    }
}
