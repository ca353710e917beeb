//! Gives servers to a script that opens the console in Chromium.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tokio::process::Command;

use crate::cluster::{Cluster, Options};
use crate::compose::workspace;
use crate::ports;

const HTTP_LISTEN: &str = "--http-listen";

/// Gives every node an HTTP port, and the cluster a repository.
pub fn prepare(mut options: Options) -> Result<Cluster> {
    for (name, port) in options.names.clone().iter().zip(ports::free(options.names.len())?) {
        options = options.node(name, &[HTTP_LISTEN, &format!("127.0.0.1:{port}")]);
    }
    let mut cluster = Cluster::prepare(&options)?;
    let repository = cluster.dir().join("repository");
    std::fs::create_dir(&repository)?;
    for name in cluster.names() {
        let url = format!("file://{}", repository.display());
        cluster.launch_mut(&name).arguments.extend(["--archive-url".to_owned(), url]);
    }
    Ok(cluster)
}

pub fn show_data(cluster: &mut Cluster, name: &str) {
    cluster.launch_mut(name).arguments.push("--console-shows-data".to_owned());
}

/// Starts the servers, and runs a script below `crates/server/console`. `source` is the address of another cluster.
pub async fn run(script: &str, chromium: &Path, mut cluster: Cluster, source: &str) -> Result<()> {
    cluster.start_all()?;
    let primary = cluster.wait_settled().await?;
    let server = |(name, pid): (String, u32)| {
        let http = cluster.launch(&name).arguments.iter().skip_while(|argument| *argument != HTTP_LISTEN).nth(1);
        json!({ "name": name, "address": cluster.address(&name), "http": http, "pid": pid })
    };
    let described = json!({
        "binary": cluster.launch(&primary).binary,
        "chromium": chromium,
        "dir": cluster.dir(),
        "servers": cluster.process_ids().into_iter().map(server).collect::<Vec<_>>(),
        "primary": primary,
    });
    let mut node = Command::new("node");
    node.arg(workspace().join("crates/server/console").join(script)).kill_on_drop(true);
    node.env("CONSOLE_CLUSTER", described.to_string()).env("CONSOLE_SOURCE", source);
    ensure!(node.status().await.context("cannot run node")?.success(), "{script} has failed");
    cluster.finish().await
}
