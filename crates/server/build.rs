//! Collects the phrases of which the server's messages consist, for `src/bundle/redact.rs`.
//!
//! A phrase is the text of a string literal between two placeholders. The scan need not be exact: whatever it finds is public source
//! code, and a phrase that it misses is only left out of a bundle.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::str::Chars;
use std::{env, fs, io};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let manifest = fs::read_to_string("Cargo.toml")?;
    let dependencies = manifest.lines().filter_map(|line| line.strip_prefix("understudy-")?.split('.').next());

    let mut phrases = BTreeSet::new();
    for name in dependencies.chain(["client", "server"]) {
        let sources = Path::new("..").join(name).join("src");
        println!("cargo:rerun-if-changed={}", sources.display());
        collect(&sources, &mut phrases)?;
    }

    let out = PathBuf::from(env::var("OUT_DIR")?).join("phrases.txt");
    Ok(fs::write(out, Vec::from_iter(phrases).join("\n"))?)
}

fn collect(path: &Path, phrases: &mut BTreeSet<String>) -> io::Result<()> {
    if path.file_stem().is_some_and(|stem| stem.to_string_lossy().ends_with("tests")) {
        return Ok(());
    }
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| collect(&entry?.path(), phrases));
    }
    if path.extension().is_none_or(|extension| extension != "rs") {
        return Ok(());
    }

    let source = fs::read_to_string(path)?;
    let code = source.split("mod tests {").next().unwrap_or_default().replace("'\"'", "");
    let mut rest = code.chars();
    while let Some(character) = rest.next() {
        if character == '/' && rest.as_str().starts_with('/') {
            rest.find(|character| *character == '\n');
        } else if character == '"' {
            let literal = take_literal(&mut rest);
            let words: Vec<&str> = literal.split_whitespace().collect();
            let parts = words.split(|word| word.contains(['{', '}']));
            phrases.extend(parts.filter(|part| part.len() > 1).map(|part| part.join(" ")));
        }
    }
    Ok(())
}

/// Reads up to the closing quote. Escapes other than that of a quote become blanks.
fn take_literal(rest: &mut Chars<'_>) -> String {
    let mut literal = String::new();
    loop {
        match rest.next() {
            None | Some('"') => return literal,
            Some('\\') => literal.push(if rest.next() == Some('"') { '"' } else { ' ' }),
            Some(character) => literal.push(character),
        }
    }
}
