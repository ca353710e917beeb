//! Generates Rust code from `proto/etcd/`. protox parses the files, so no `protoc` is needed.

use std::path::{Path, PathBuf};

use prost::Message;

/// The files with services. They import the others.
const FILES: [&str; 6] = [
    "etcd/rpc.proto",
    "etcd/lease.proto",
    "etcd/cluster.proto",
    "etcd/users.proto",
    "etcd/lock.proto",
    "etcd/election.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // The path is read at run time, because clones of the repository that share a target directory share this program,
    // too.
    let root = Path::new(&std::env::var("CARGO_MANIFEST_DIR")?).join("../../proto");
    println!("cargo:rerun-if-changed={}", root.join("etcd").display());
    let files = protox::compile(FILES, [&root])?;
    std::fs::write(PathBuf::from(std::env::var("OUT_DIR")?).join("etcd.bin"), files.encode_to_vec())?;
    tonic_prost_build::configure().codec_path("understudy_api::codec::Codec").bytes(".").compile_fds(files)?;
    Ok(())
}
