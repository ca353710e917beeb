//! Compiles RocksDB once for a target directory. Every build of xtask then links that library, whatever its profile.
//!
//! The reasons are in `docs/decisions/0001-rocksdb-is-built-once.md`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::cargo::{self, target_dir, workspace_root};

const PACKAGE: &str = "librocksdb-sys";
const LIBRARY: &str = "librocksdb.a";
const COMPILER: &str = "crates/xtask/rocksdb-cxx";

/// Makes a cargo command link the library that [`build`] has compiled.
pub fn link(command: &mut Command) {
    command.env("ROCKSDB_LIB_DIR", dir()).env("ROCKSDB_STATIC", "1");
}

/// Compiles the library, unless it exists.
pub fn build() -> Result<()> {
    let dir = dir();
    if dir.join(LIBRARY).is_file() {
        return Ok(());
    }
    eprintln!("xtask: compiling RocksDB, once for this machine; this takes a few minutes");
    let mut build = cargo::command(["build", "--release", "--package", PACKAGE]);
    build.arg("--message-format=json-render-diagnostics").stderr(Stdio::inherit());
    build.env_remove("ROCKSDB_LIB_DIR").env("CXX", workspace_root().join(COMPILER));
    build.envs(std::env::var_os("CXX").map(|compiler| ("UNDERSTUDY_CXX", compiler)));
    let output = build.output().context("cannot run cargo")?;
    ensure!(output.status.success(), "cannot compile RocksDB: {}", output.status);
    let built = output_dir(&String::from_utf8_lossy(&output.stdout)).context("cargo did not say where RocksDB is")?;
    fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    // An interrupted copy must not look like the library.
    let partial = dir.join("partial");
    let copied = fs::copy(built.join(LIBRARY), &partial).and_then(|_| fs::rename(&partial, dir.join(LIBRARY)));
    copied.with_context(|| format!("cannot copy {LIBRARY} from {} to {}", built.display(), dir.display()))
}

/// Another version or other features of RocksDB get another directory.
fn dir() -> PathBuf {
    let read = |file: &str| fs::read_to_string(workspace_root().join(file)).unwrap_or_default();
    target_dir().join("rocksdb").join(identity(&read("Cargo.lock"), &read("Cargo.toml")))
}

fn identity(lock: &str, manifest: &str) -> String {
    let mut locked = lock.lines().skip_while(|line| *line != format!("name = \"{PACKAGE}\""));
    let version = locked.nth(1).and_then(|line| line.split('"').nth(1));
    let dependency = manifest.lines().find(|line| line.starts_with("rocksdb = "));
    let features = dependency.and_then(|line| line.split_once('[')).map_or("", |(_, features)| features);
    version.into_iter().chain(features.split('"').skip(1).step_by(2)).collect::<Vec<_>>().join("_")
}

/// Finds the directory of RocksDB's build script in cargo's JSON messages.
fn output_dir(messages: &str) -> Option<PathBuf> {
    let mut messages = messages.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    messages.find_map(|message| {
        let is_ours = message["package_id"].as_str()?.contains(PACKAGE);
        message["out_dir"].as_str().filter(|_| is_ours).map(|dir| Path::new(dir).to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_and_the_features_identify_the_library() {
        let lock = "name = \"libc\"\nversion = \"0.2\"\n\nname = \"librocksdb-sys\"\nversion = \"0.19.0+11.8\"\n";
        let manifest = "rocksdb = { version = \"0.25\", default-features = false, features = [\"lz4\", \"zstd\"] }\n";
        assert_eq!(identity(lock, manifest), "0.19.0+11.8_lz4_zstd");
        let ours = dir().file_name().expect("a name").to_string_lossy().into_owned();
        assert!(ours.starts_with(|c: char| c.is_ascii_digit()) && ours.contains("_lz4"), "{ours}");
    }

    #[test]
    fn the_library_is_in_the_directory_of_its_build_script() {
        let messages = r#"{"reason":"build-script-executed","package_id":"lz4-sys@1","out_dir":"/t/lz4"}
{"reason":"compiler-artifact","package_id":"librocksdb-sys@1"}
{"reason":"build-script-executed","package_id":"librocksdb-sys@1","out_dir":"/t/rocks"}"#;
        assert_eq!(output_dir(messages), Some(PathBuf::from("/t/rocks")));
    }

    #[test]
    fn the_compiler_compiles_every_source_exactly_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let names: Vec<String> = (0..130).map(|number| format!("db/{number}.cc")).collect();
        fs::write(dir.path().join("rocksdb_lib_sources.txt"), names.join("\n")).expect("written");
        // This compiler prints its input.
        let printer = dir.path().join("printer");
        fs::write(&printer, "#!/bin/sh\ncat\n").expect("written");
        fs::set_permissions(&printer, std::os::unix::fs::PermissionsExt::from_mode(0o755)).expect("executable");
        let compile = |name: &String| {
            let mut command = Command::new(workspace_root().join(COMPILER));
            command.args(["-O3", "-c", &format!("rocksdb/{name}")]).env("UNDERSTUDY_CXX", &printer);
            String::from_utf8(command.current_dir(dir.path()).output().expect("it runs").stdout).expect("text")
        };
        let compiled: String = names.iter().map(compile).collect();
        let expected: Vec<String> = names.iter().map(|name| format!("#include \"rocksdb/{name}\"")).collect();
        assert_eq!(compiled.lines().filter(|line| !line.is_empty()).collect::<Vec<_>>(), expected);
    }
}
