//! Reads the message of a restore command that has exited with 1. `cp`, `scp` and many other commands use this code for a missing file
//! and for every other failure, so only the message tells them apart.

/// Failures that are no absence, even if the message also says that something is missing.
const FAILURES: &str = "denied|not permitted|forbidden|input output|i o error|stale|not a directory|is a directory|too many|\
    no space|quota|read only|cannot create|cannot allocate|no such device|no such host|no such bucket|nosuchbucket|\
    bucket does not|containernotfound|command not found|not connected|refused|reset by|timed out|unreachable|no route|\
    could not resolve|lost connection|broken pipe|not in gzip|needs cleaning|key not available|no medium|\
    operation not supported|no data available|has been severed";

/// How commands say that a file is missing.
const ABSENCES: &str = "no such|nosuchkey|not found|notfound|blobnotfound|not exist|doesn t exist|cannot find|could not find|\
    no urls matched|matched no objects|404 |missing|absent|not archived";

/// Failures, unless the message explains them with an absence.
const ERRORS: &str = "error|fail|fatal|cannot|can t|could not|couldn t|unable|unexpected|invalid|corrupt|damaged|bad |\
    exception|traceback|unauthori|credential|expired|timeout|connect|unavailable|offline|down |busy|mount|unmounted|\
    permission|killed|abort|omitting";

/// Whether `message` names another failure than a missing file. Words that contain one of `paths` say nothing.
pub(super) fn speaks_against_absence(message: &str, paths: &[&str]) -> bool {
    let is_path = |token: &str| paths.iter().any(|path| token.contains(path));
    let mut words = String::from(" ");
    for token in message.split_whitespace().filter(|token| !is_path(token)) {
        for word in token.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty()) {
            words += &word.to_lowercase();
            words.push(' ');
        }
    }

    let has = |phrases: &str| phrases.split('|').any(|phrase| words.contains(&format!(" {phrase}")));
    // A shell says "sh: 1: NAME: not found" about a command that is not installed. A script may say the same about the file.
    let mut not_found = message.lines().filter_map(|line| line.strip_suffix(": not found"));
    let lacks_command = not_found.any(|subject| subject.contains("sh: ") && !is_path(subject));
    lacks_command || has(FAILURES) || (has(ERRORS) && !has(ABSENCES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_message_without_another_failure_is_an_absence() {
        for message in [
            "",
            "fetching NAME",
            "/usr/local/bin/fetch.sh: /a/NAME: not found",
            "cp: cannot stat '/mnt/denied/NAME': No such file or directory",
            "Warning: Permanently added 'host' to the list of known hosts.\nscp: /a/NAME: No such file or directory",
            "cat: /a/NAME.gz: No such file or directory\ngzip: stdin: unexpected end of file",
            "fatal error: An error occurred (404) when calling the HeadObject operation: Key \"NAME\" does not exist",
            "CommandException: No URLs matched: gs://bucket/NAME",
        ] {
            assert!(!speaks_against_absence(message, &["NAME"]), "{message}");
        }
        for message in [
            "cp: cannot open '/mnt/missing/NAME' for reading: Permission denied",
            "cp: error reading '/a/NAME': Input/output error",
            "cp: cannot stat '/a/NAME': Stale file handle",
            "cp: cannot stat '/a/NAME': Structure needs cleaning",
            "cat: /a/NAME: Required key not available",
            "cp: cannot create regular file '/data/fetched': No such file or directory",
            "cp: -r not specified; omitting directory '/a/NAME'",
            "ssh: connect to host h port 22: Connection refused\nlost connection",
            "/bin/sh: 1: fetch: not found\ngzip: stdin: unexpected end of file",
            "gzip: stdin: invalid compressed data--crc error",
            "fatal error: An error occurred (403) when calling the HeadObject operation: Forbidden",
            "An error occurred (NoSuchBucket): The specified bucket does not exist",
        ] {
            assert!(speaks_against_absence(message, &["NAME"]), "{message}");
        }
    }
}
