//! `understudy debug bundle`: writes the files that the servers send into one archive.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::Subcommand;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::TryStreamExt;
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use understudy_api::v1;
use understudy_client::Client;

use crate::output::{Report, bytes_text, print_note};
use crate::version;

/// The one directory in the archive.
const ROOT: &str = "understudy-bundle";

#[derive(Debug, Subcommand)]
pub enum DebugCommand {
    /// Write one archive for a bug report: versions, settings, status, history, findings, metrics and recent log lines of all
    /// nodes, without secrets, keys or values
    Bundle {
        /// The archive, which must not exist yet [default: understudy-bundle-TIME.tar.gz]
        file: Option<PathBuf>,
    },
}

pub async fn run(client: &Client, command: DebugCommand) -> anyhow::Result<Report> {
    let DebugCommand::Bundle { file } = command;
    let path = file.unwrap_or_else(|| format!("{ROOT}-{}.tar.gz", chrono::Utc::now().format("%Y%m%dT%H%M%SZ")).into());
    ensure!(!path.exists(), "{} exists already; remove it, or name another file", path.display());

    // The file gets its name when it is complete.
    let cannot_write = || format!("cannot write {}", path.display());
    let file = NamedTempFile::new_in(path.parent().unwrap_or(Path::new("."))).with_context(cannot_write)?;
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    let mut summary = tokio::select! {
        summary = collect(client, &mut archive) => summary?,
        _ = tokio::signal::ctrl_c() => anyhow::bail!("interrupted; no bundle was written"),
    };
    let file = archive.into_inner().and_then(GzEncoder::finish).with_context(cannot_write)?;
    let bytes =
        file.persist_noclobber(&path).map_err(|failed| failed.error).with_context(cannot_write)?.metadata()?.len();

    summary["file"] = path.display().to_string().into();
    summary["bytes"] = bytes.into();
    let contents = "it has names and addresses of nodes, and no secret, key or value";
    Ok(Report::new(format!("wrote {} ({}); {contents}\n", path.display(), bytes_text(bytes)), &summary))
}

/// Returns the summary, which is also the last file of the archive.
async fn collect(client: &Client, archive: &mut tar::Builder<impl Write>) -> anyhow::Result<Value> {
    let mut nodes = Vec::new();
    let mut missing = Vec::new();
    let mut parts = client.debug_bundle().await?;
    while let Some(v1::BundlePart { node, files, problem }) = parts.try_next().await? {
        let folder = if node.is_empty() { String::new() } else { format!("nodes/{node}/") };
        for file in files {
            append(archive, &format!("{folder}{}", file.name), &file.content).context("cannot write the archive")?;
        }

        let name = if node.is_empty() { "the cluster" } else { &node };
        if problem.is_empty() {
            print_note(format!("collected the files of {name}"));
            nodes.extend((!node.is_empty()).then_some(node));
        } else {
            print_note(format!("warning: {name} {problem}"));
            missing.push(v1::MissingNode { name: node, problem });
        }
    }

    nodes.sort_unstable();
    let summary = json!({
        "client_version": env!("CARGO_PKG_VERSION"),
        "client_commit": version::commit(),
        "nodes": nodes,
        "missing": missing,
    });
    append(archive, "summary.json", &format!("{summary:#}\n")).context("cannot write the archive")?;
    Ok(summary)
}

fn append(archive: &mut tar::Builder<impl Write>, name: &str, content: &str) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_size(content.len() as u64);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(chrono::Utc::now().timestamp().unsigned_abs());
    archive.append_data(&mut header, format!("{ROOT}/{name}"), content.as_bytes())
}
