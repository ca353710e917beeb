//! Keeps the names of a data directory in one file, and the moves of a node in another.

use super::{Findings, Source};

const NAMES_FILE: &str = "crates/types/src/data_dir.rs";
const MOVES_FILE: &str = "crates/member/src/directory/moves.rs";
const MOVES: [&str; 10] = [
    "remove_file",
    "remove_dir",
    "remove_tree",
    "rename(",
    "rename_durably",
    "files.remove(",
    "placement::replace",
    "placement::set_aside",
    "swap::complete",
    "swap::mark_complete",
];

pub fn check(sources: &[Source], findings: &mut Findings) {
    let names_file = sources.iter().find(|source| source.path == NAMES_FILE);
    let Some(names_file) = names_file else { return findings.error(format!("{NAMES_FILE} is missing")) };
    let constants = names_file.text.lines().filter(|line| line.starts_with("pub const "));
    let names: Vec<&str> = constants.filter_map(|line| line.split('"').nth(1)).collect();

    for source in sources.iter().filter(|source| is_product(source)) {
        let (code, _) = source.code_and_tests();
        let may_move = source.path == MOVES_FILE || !source.path.starts_with("crates/member/");
        for (line, number) in code.lines().zip(1..) {
            // The name of the module `replacement` ends like that of `placement`.
            let calls = line.to_lowercase().replace("replacement::", "");
            if !may_move && MOVES.iter().any(|call| calls.contains(call)) {
                findings.error(format!("{}:{number}: only {MOVES_FILE} may move or delete files", source.path));
            }
            if let Some(name) = names.iter().find(|name| line.contains(&format!(".join(\"{name}\")"))) {
                findings.error(format!("{}:{number}: take the name \"{name}\" from {NAMES_FILE}", source.path));
            }
        }
    }
}

fn is_product(source: &Source) -> bool {
    let is_tool = ["crates/xtask/", "crates/testkit/"].iter().any(|tool| source.path.starts_with(tool));
    source.is_rust() && source.path.starts_with("crates/") && !source.is_test() && !is_tool
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors(path: &str, text: &str) -> Vec<String> {
        let source = |path: &str, text: &str| Source { path: path.to_owned(), text: text.to_owned() };
        let mut findings = Findings::default();
        check(&[source(NAMES_FILE, "pub const STORE: &str = \"store\";"), source(path, text)], &mut findings);
        findings.errors
    }

    #[test]
    fn only_one_file_of_a_member_may_move_or_delete() {
        for call in ["fs::rename(a, b)", "tokio::fs::remove_dir_all(a)", "RealFiles.remove(a)", "swap::complete(a)"] {
            assert_eq!(errors("crates/member/src/agent.rs", call).len(), 1, "{call}");
            assert_eq!(errors(MOVES_FILE, call).len(), 0, "{call}");
        }
    }

    #[test]
    fn only_tests_may_spell_out_a_name() {
        assert_eq!(errors("crates/engine/src/a.rs", "dir.join(\"store\")").len(), 1);
        assert_eq!(errors("crates/engine/src/a.rs", "dir.join(STORE).join(\"other\")").len(), 0);
        assert_eq!(errors("crates/engine/tests/a.rs", "dir.join(\"store\")").len(), 0);
    }
}
