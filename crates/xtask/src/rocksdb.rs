//! Provides RocksDB once for a target directory. Cargo would compile it again for each profile.
//!
//! The reasons are in `docs/internals/decisions/0001-the-build.md`.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::cargo::{self, target_dir, workspace_root};
use crate::{files, prerequisites};

const PACKAGE: &str = "librocksdb-sys";
const STATIC: &str = "librocksdb.a";
const SHARED: &str = "librocksdb.so";
const COMPILER: &str = "crates/xtask/rocksdb-cxx";

/// Makes a cargo command link the compiled library.
pub fn link(command: &mut Command) {
    command.env("ROCKSDB_LIB_DIR", dir());
    // The linker takes whichever kind of library the directory has.
    command.env_remove("ROCKSDB_STATIC");
    // The path of COMPILER differs between clones, and another CXX makes cargo rebuild the TLS library and all its users.
    command.env("CXX", real_compiler());
}

/// Replaces the library of [`link`] by the downloaded one, if that exists. A change of the library would rebuild most crates.
pub fn prefer_download(command: &mut Command) {
    if download_dir().join(SHARED).is_file() {
        command.env("ROCKSDB_LIB_DIR", download_dir());
    }
}

/// The binaries of the tests load the downloaded library by its whole path, also in a container.
pub fn check_usable_in_containers() -> Result<()> {
    check_not_hidden(&download_dir().join(SHARED))
}

fn check_not_hidden(library: &Path) -> Result<()> {
    let is_hidden = ["/tmp", "/var/tmp"].iter().any(|dir| library.starts_with(dir));
    ensure!(
        !is_hidden || !library.is_file(),
        "containers have their own temporary directories, and cannot load RocksDB from {}; choose another CARGO_TARGET_DIR",
        library.display()
    );
    Ok(())
}

/// The files that a binary of the tests loads from the target directory. There are none if RocksDB was compiled.
pub fn downloaded_libraries() -> Result<Vec<PathBuf>> {
    let rocksdb = download_dir().join(SHARED);
    if !rocksdb.is_file() {
        return Ok(Vec::new());
    }

    let loaded = cargo::output(Command::new("ldd").arg(&rocksdb))?;
    let paths = loaded.lines().filter_map(|line| Some(line.split_once(" => ")?.1.rsplit_once(" (")?.0));
    let downloaded = paths.map(PathBuf::from).filter(|path| path.starts_with(download_dir()));
    Ok(downloaded.chain([rocksdb]).collect())
}

fn real_compiler() -> OsString {
    let chosen = std::env::var_os("CXX").filter(|compiler| !Path::new(compiler).ends_with(COMPILER));
    chosen.or_else(|| std::env::var_os("UNDERSTUDY_CXX")).unwrap_or_else(|| "c++".into())
}

fn is_compiled() -> bool {
    dir().join(STATIC).is_file()
}

/// Provides a library in the quickest way. Binaries that link it may run only on this machine.
pub fn download_or_compile() -> Result<()> {
    if is_compiled() || download_dir().join(SHARED).is_file() {
        return Ok(());
    }
    download().or_else(|error| {
        eprintln!("xtask: cannot take RocksDB from conda-forge: {error:#}");
        compile()
    })
}

fn download() -> Result<()> {
    let lock = files::read(&workspace_root().join("Cargo.lock"))?;
    let version = locked_version(&lock).and_then(|version| version.split('+').nth(1));
    let package = format!("rocksdb=={}", version.context("Cargo.lock does not name the version of RocksDB")?);

    let dir = download_dir();
    files::fresh_dir(&dir)?;
    let patchelf = prerequisites::from_conda_forge(&dir, "patchelf", &["patchelf", &package])?;
    let patchelf = patchelf.context("micromamba is not installed")?;
    let libraries = dir.join("patchelf/lib");
    // The system's C++ library may be too old for it.
    std::os::unix::fs::symlink(libraries.join("libstdc++.so"), dir.join("libstdc++.so"))?;

    // A binary records the soname of a library. With a whole path there, it needs neither linker flags nor variables.
    let patched = dir.join("patched");
    files::copy(&libraries.join(SHARED), &patched)?;
    cargo::checked(Command::new(&patchelf).arg("--set-soname").arg(dir.join(SHARED)).arg(&patched))?;
    cargo::checked(Command::new(&patchelf).args(["--force-rpath", "--set-rpath"]).arg(&libraries).arg(&patched))?;
    fs::rename(&patched, dir.join(SHARED)).context("cannot keep the library")
}

/// Compiles the static library that is shipped, unless it exists.
pub fn compile() -> Result<()> {
    if is_compiled() {
        return Ok(());
    }

    eprintln!("xtask: compiling RocksDB, once for this machine; this takes a few minutes");
    let mut build = cargo::command(["build", "--release", "--package", PACKAGE]);
    build.arg("--message-format=json-render-diagnostics").env_remove("ROCKSDB_LIB_DIR");
    build.env("CXX", workspace_root().join(COMPILER)).env("UNDERSTUDY_CXX", real_compiler());
    let built = output_dir(&cargo::output(&mut build)?).context("cargo did not say where RocksDB is")?;

    let dir = dir();
    fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    files::copy(&built.join(STATIC), &dir.join(STATIC))
}

fn download_dir() -> PathBuf {
    dir().join("conda-forge")
}

/// Another version or other features of RocksDB get another directory.
fn dir() -> PathBuf {
    let read = |file: &str| fs::read_to_string(workspace_root().join(file)).unwrap_or_default();
    target_dir().join("rocksdb").join(identity(&read("Cargo.lock"), &read("Cargo.toml")))
}

fn locked_version(lock: &str) -> Option<&str> {
    let mut locked = lock.lines().skip_while(|line| *line != format!("name = \"{PACKAGE}\""));
    locked.nth(1)?.split('"').nth(1)
}

fn identity(lock: &str, manifest: &str) -> String {
    let version = locked_version(lock);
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
    fn containers_cannot_use_a_library_in_a_temporary_directory() {
        let library = tempfile::NamedTempFile::new_in("/tmp").expect("a file");
        let refusal = check_not_hidden(library.path()).expect_err("it is hidden").to_string();
        assert!(refusal.contains("CARGO_TARGET_DIR"), "{refusal}");
        check_not_hidden(&library.path().with_extension("absent")).expect("nothing was downloaded");
        check_not_hidden(Path::new("/bin/sh")).expect("it is elsewhere");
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
