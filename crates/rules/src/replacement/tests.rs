//! Runs the transcripts in `transcripts/*.txt`. Each `run` is followed by the decision for all four ways.
//!
//! ```text
//! found KIND [ID]: TEXT      adds a finding
//! handover STATE SECONDS     how far the handover has come, and after what time
//! claimed [ID...]            the claims are written, against these rivals
//! forget                     removes all evidence
//! run [replace|copy] [consent] [target] [fence=ID]
//! ```
//!
//! With `UPDATE_OUTPUTS=1`, the test writes the decisions into the files.

use std::path::Path;

use super::*;

const METHODS: [(&str, RestoreMethod); 4] = [
    ("restore", RestoreMethod::Restore),
    ("restore_from", RestoreMethod::RestoreFrom),
    ("promote", RestoreMethod::Promote),
    ("recover", RestoreMethod::Recover),
];

fn id(text: &str) -> SystemId {
    SystemId::new(text.parse().unwrap())
}

fn kind(words: &[&str]) -> Kind {
    match words {
        ["majority"] => Kind::MajorityAnswers,
        ["rival", other] => Kind::Rival(id(other)),
        ["dismissed", other] => Kind::Dismissed(id(other)),
        ["unknown"] => Kind::Unknown,
        ["later-commits"] => Kind::LaterCommits,
        ["unarchived"] => Kind::Unarchived,
        ["unreplayed"] => Kind::Unreplayed,
        ["loss"] => Kind::Loss,
        ["unproven"] => Kind::Unproven,
        ["notice"] => Kind::Notice,
        _ => panic!("{words:?} is no kind of finding"),
    }
}

fn handover(word: &str) -> Handover {
    use Handover::*;
    let all = [Impossible, Unclaimed, Claimed, Answered, Demoted, Ended];
    all.into_iter().find(|state| format!("{state:?}").to_lowercase() == word).unwrap()
}

fn describe(decision: Decision) -> String {
    match decision {
        Decision::Refuse(why) => format!("refuse: {why}"),
        Decision::WriteClaim => "write the claim".to_owned(),
        Decision::Wait => "wait".to_owned(),
        Decision::Proceed { is_complete, warnings } => {
            let warnings: String = warnings.iter().map(|(_, why)| format!("; warning: {why}")).collect();
            format!("proceed{}{warnings}", if is_complete { ", and nothing is lost" } else { "" })
        }
    }
}

/// Ways with the same decision share a line.
fn run(options: &[&str], evidence: &Evidence) -> String {
    let mut groups: Vec<(Vec<&str>, String)> = Vec::new();
    for (name, method) in METHODS {
        let request = Request {
            method,
            intent: Intent::of(options.contains(&"copy"), options.contains(&"replace")),
            accepts_loss: options.contains(&"consent"),
            named: options.iter().filter_map(|option| option.strip_prefix("fence=")).map(id).collect(),
            has_target: options.contains(&"target"),
        };
        let decision = describe(decide(&request, evidence.clone()));
        match groups.iter_mut().find(|(_, other)| *other == decision) {
            Some((names, _)) => names.push(name),
            None => groups.push((vec![name], decision)),
        }
    }
    groups.iter().map(|(names, decision)| format!("    {}: {decision}\n", names.join(", "))).collect()
}

fn play(transcript: &str) -> String {
    let mut evidence = Evidence::default();
    let mut played = String::new();
    for line in transcript.lines().filter(|line| !line.starts_with(' ')) {
        played += &format!("{line}\n");
        let (command, text) = line.split_once(": ").unwrap_or((line, ""));
        match &Vec::from_iter(command.split_whitespace())[..] {
            [] | ["#", ..] => {}
            ["found", words @ ..] => evidence.findings.push((kind(words), text.to_owned())),
            ["handover", state, seconds] => {
                evidence.handover = handover(state);
                evidence.waited = Duration::from_secs(seconds.parse().unwrap());
            }
            ["claimed", rivals @ ..] => evidence.claimed_against = Some(rivals.iter().copied().map(id).collect()),
            ["forget"] => evidence = Evidence::default(),
            ["run", options @ ..] => played += &run(options, &evidence),
            _ => panic!("{line} is no command"),
        }
    }
    played
}

#[test]
#[allow(clippy::disallowed_methods, reason = "the test reads its transcripts")]
fn the_transcripts_have_the_expected_decisions() {
    // The variable is read at run time, because clones with a common target directory may share this binary.
    let folder = Path::new(&std::env::var("CARGO_MANIFEST_DIR").unwrap()).join("src/replacement/transcripts");
    let paths = Vec::from_iter(std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()));
    assert!(paths.len() >= 10, "only {} transcripts were found", paths.len());

    for path in paths {
        let transcript = std::fs::read_to_string(&path).unwrap();
        let played = play(&transcript);
        if std::env::var_os("UPDATE_OUTPUTS").is_some() {
            std::fs::write(&path, played).unwrap();
        } else {
            assert!(played == transcript, "the actual output of {}:\n{played}", path.display());
        }
    }
}
