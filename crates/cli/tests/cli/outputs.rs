//! Compares whole outputs of the binary with those recorded in `tests/outputs`. With `UPDATE_OUTPUTS=1`, the tests record them.
//!
//! Each file there is a script. It says what three fake nodes answer, and has commands, which run once with `-o table` and
//! once with `-o json`. The lines below a command are its recording:
//!
//! ```text
//! answer Cluster/CancelWaiting {"cancelled": 2}
//! $ sync cancel --all
//! = table: exit 0
//! | cancelled waits: 2 (the outcome of these commits is unknown)
//! = json: exit 0
//! | {"cancelled":2}
//! ```
//!
//! `|` marks standard output and `!` standard error, in the order of their writes. Replace what differs between runs by `[..]`;
//! an update keeps such a line while it matches. [`script`] lists the directives.
//!
//! Each command also runs with output that is lost. If that changes its exit code, the recording has a line such as
//! `= full disk: exit 1`. A command that changes something must not have such a line.

mod nodes;
mod process;
mod script;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use tempfile::TempDir;

use self::nodes::{Answers, Nodes};
use self::script::{Directive, Entry};
use crate::scripts::{closed_pipe, full_disk};

const FORMATS: [&str; 2] = ["table", "json"];
const LOST_OUTPUTS: [(&str, OpenOutput); 2] = [("closed pipe", closed_pipe), ("full disk", full_disk)];
/// Has the answers with which every script begins.
const COMMON: &str = "common";
/// These commands need real servers, or print the same in both formats.
const NOT_RECORDED: [&str; 6] = ["lock", "server", "demo", "import", "completion", "man"];

type OpenOutput = fn() -> Stdio;

macro_rules! scripts {
    ($($name:ident),* $(,)?) => {
        const SCRIPTS: &[&str] = &[$(stringify!($name)),*];

        $(#[test]
        fn $name() {
            check(stringify!($name));
        })*
    };
}

scripts!(
    access,
    apply,
    backups,
    config,
    diagnostics,
    failover,
    files,
    keys,
    leases,
    members,
    replication,
    sites,
    status,
    subscriptions,
    transactions,
    undo,
    watch,
);

#[test]
fn every_command_is_recorded() {
    let scripts: String = SCRIPTS.iter().map(|name| read(name)).collect();
    let recorded: Vec<&str> = scripts.lines().filter_map(|line| line.strip_prefix("$ ")?.split(' ').next()).collect();

    let help = crate::commands::command("", &["--help"]).output().expect("the binary runs");
    let help = String::from_utf8(help.stdout).expect("text");
    let (groups, _) = help.split_once("\nOptions:").expect("the options follow the commands");
    let names = groups.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());

    let missing: Vec<&str> = names.filter(|name| !name.is_empty() && !recorded.contains(name)).collect();
    assert_eq!(missing, NOT_RECORDED, "add the new command to a script in tests/outputs");
}

#[test]
fn every_script_is_run() {
    for file in path(COMMON).parent().expect("a directory").read_dir().expect("a directory") {
        let file = file.expect("a file").path();
        let name = file.file_stem().and_then(|name| name.to_str()).expect("a name");
        assert!(name == COMMON || SCRIPTS.contains(&name), "add {name} to the list of scripts");
    }
}

#[test]
fn only_a_wildcard_matches_other_text() {
    assert!(matches("took [..] ms, [..]", "took 12 ms, twice"));
    assert!(!matches("took [..] ms", "took 12 s"));
    assert!(!matches("took [..] ms", "it took 12 ms"));
    assert!(!matches("took", "took 12 ms"));
}

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/outputs/{name}.txt"))
}

fn read(name: &str) -> String {
    std::fs::read_to_string(path(name)).expect("a script")
}

fn check(name: &str) {
    let mut stage = Stage::new();
    let mut updated = String::new();
    let mut differences = String::new();
    for Entry { source, directive, recorded } in script::parse(&read(name)) {
        let printed = keep_wildcards(&recorded, stage.perform(directive));
        if printed != recorded {
            differences += &format!("\n{source}recorded:\n{}printed:\n{}", recorded.concat(), printed.concat());
        }
        updated += &(source + &printed.concat());
    }

    if std::env::var_os("UPDATE_OUTPUTS").is_some() {
        std::fs::write(path(name), updated).expect("the script is writable");
    } else {
        assert!(differences.is_empty(), "{differences}\nif this is intended, run the test with UPDATE_OUTPUTS=1");
    }
}

fn keep_wildcards(recorded: &[String], mut printed: Vec<String>) -> Vec<String> {
    for (pattern, line) in recorded.iter().zip(&mut printed) {
        if matches(pattern, line) {
            line.clone_from(pattern);
        }
    }
    printed
}

fn matches(pattern: &str, line: &str) -> bool {
    let Some((head, tail)) = pattern.split_once("[..]") else { return pattern == line };
    let Some(rest) = line.strip_prefix(head) else { return false };
    (0..=rest.len()).filter_map(|start| rest.get(start..)).any(|rest| matches(tail, rest))
}

/// What the commands of one script run against.
struct Stage {
    nodes: Nodes,
    answers: Answers,
    interrupts: bool,
    /// A working directory for each format and then for each lost output, because a command may change its files.
    dirs: [TempDir; FORMATS.len() + LOST_OUTPUTS.len()],
}

impl Stage {
    fn new() -> Self {
        let dirs = std::array::from_fn(|_| tempfile::tempdir().expect("a directory"));
        let mut stage = Self { nodes: Nodes::start(), answers: Answers::default(), interrupts: false, dirs };
        stage.reset();
        stage
    }

    fn reset(&mut self) {
        self.answers = Answers::default();
        self.interrupts = false;
        for entry in script::parse(&read(COMMON)) {
            self.perform(entry.directive);
        }
    }

    /// Returns the recording, which only a command has.
    fn perform(&mut self, directive: Directive) -> Vec<String> {
        match directive {
            Directive::Command(words) => return self.record(&words),
            Directive::Comment => {}
            Directive::Answer(answer) => self.answers.add(answer),
            Directive::Patch(patch) => self.answers.patch(patch),
            Directive::Interrupt => self.interrupts = true,
            Directive::Reset => self.reset(),
            Directive::File { name, content } => {
                for dir in &self.dirs {
                    std::fs::write(dir.path().join(&name), &content).expect("a new file");
                }
            }
            Directive::Unpack(commit) => self.dirs.iter().for_each(|dir| unpack(&commit, dir.path())),
        }
        Vec::new()
    }

    fn record(&self, words: &str) -> Vec<String> {
        let endpoint = self.nodes.with_ports("127.0.0.1:PORT1");
        let mut lines = Vec::new();
        for (format, dir) in FORMATS.into_iter().zip(&self.dirs) {
            let dir = dir.path().canonicalize().expect("a directory");
            let words = self.nodes.with_ports(&format!("-o {format} {words}"));

            self.nodes.begin(self.answers.clone());
            let ran = process::run(&words, &endpoint, &dir, self.interrupts);

            lines.push(format!("= {format}: {}\n", ran.end));
            for line in ran.lines {
                lines.push(self.nodes.without_ports(&line).replace(dir.to_str().expect("text"), "/DIR"));
            }
        }
        if self.interrupts {
            return lines;
        }

        for ((name, open), dir) in LOST_OUTPUTS.into_iter().zip(&self.dirs[FORMATS.len()..]) {
            self.nodes.begin(self.answers.clone());
            let end = process::run_into(open(), &self.nodes.with_ports(words), &endpoint, dir.path());
            if lines[0] != format!("= table: {end}\n") {
                lines.push(format!("= {name}: {end}\n"));
            }
        }
        lines
    }
}

fn unpack(commit: &str, dir: &Path) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../released/data/{commit}.tar.zst"));
    let content = zstd::Decoder::new(File::open(path).expect("an archive")).expect("a decoder");
    tar::Archive::new(content).unpack(dir).expect("room for the files");
}
