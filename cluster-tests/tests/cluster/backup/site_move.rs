//! A cluster moves to another site and back, with TLS, users and an encrypted repository, under writers that nobody stops.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::certificates::Certificates;
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::view::View;
use cluster_tests::wait::until;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use understudy_client::{Client, Security};
use understudy_types::WatchExt;

use super::archive::Archive;
use super::encryption::Keys;
use super::recovery::understudy;

const PASSWORD: &str = "the password of the writers";

struct Operator {
    certificates: Certificates,
    archive: Archive,
    flags: Vec<String>,
}

impl Operator {
    async fn run(&self, endpoints: &str, arguments: &[&str]) -> Result<String> {
        let flags: Vec<&str> = self.flags.iter().map(String::as_str).collect();
        understudy(&[&["--endpoints", endpoints, "--timeout", "60s"], &flags[..], arguments].concat()).await
    }

    /// Makes `standby`, a server of the site `to`, the primary. A node is killed in each of the two steps.
    async fn move_cluster(&self, from: &mut Cluster, to: &mut Cluster, standby: &str) -> Result<()> {
        let primary = from.wait_settled().await?;
        let endpoints = from.endpoints().join(",");
        let system_id = from.client(&primary, WAIT_MAX).status().await?.system_id;
        self.run(&endpoints, &["backup", "create"]).await?;

        let launch = to.launch_mut(standby);
        launch.remove_flag("--initial-cluster");
        launch.set_flag("--standby-of", &self.archive.url());
        launch.set_flag("--system-id", &system_id);
        to.start_node(standby)?;
        let follows = |view: &View| view.answer(standby)?.recovery.as_ref()?.position;
        to.wait_for("the standby to follow", WAIT_MAX, follows).await?;

        let killing = async {
            self.wait_for_note(&system_id, ".demoted").await?;
            from.kill9(&primary)
        };
        tokio::try_join!(self.run(&endpoints, &["demote"]), killing)?;
        from.start_node(&primary)?;

        let address = to.address(standby).to_owned();
        tokio::select! {
            promoted = self.run(&address, &["promote"]) => drop(promoted?),
            noted = self.wait_for_note(&system_id, ".outcome") => noted?,
        }
        to.kill9(standby)?;
        to.start_node(standby)?;
        let is_promoted = |view: &View| follows(view).map(|_| false).or(view.answer(standby)?.writable.then_some(true));
        if !to.wait_for("the standby to return", WAIT_MAX, is_promoted).await? {
            let said = self.run(&address, &["promote"]).await?;
            ensure!(said.contains("nothing is lost"), "{said}");
        }

        let late = self.run(&endpoints, &["demote", "--cancel", "--force"]).await;
        ensure!(late.as_ref().is_err_and(|error| error.to_string().contains("unfence")), "{late:?}");
        Ok(())
    }

    async fn wait_for_note(&self, system_id: &str, kind: &str) -> Result<()> {
        let dir = self.archive.dir().join(system_id).join("fate");
        until(kind, async || {
            let mut notes = std::fs::read_dir(&dir).into_iter().flatten().flatten();
            Ok(notes.any(|note| note.file_name().to_string_lossy().ends_with(kind)).then_some(()))
        })
        .await
    }
}

/// Increments its own counter, so it notices a commit that is lost or takes effect twice.
struct Writer {
    count: watch::Receiver<i64>,
    task: JoinHandle<Result<()>>,
}

impl Writer {
    async fn start(endpoints: &[String], security: Security, key: &'static str) -> Result<Self> {
        let options = understudy_client::Options { deadline: Duration::from_secs(120), ..Default::default() };
        let client = Client::connect_with(endpoints.to_vec(), options, security).await?;
        let (counted, count) = watch::channel(0);
        let task = tokio::spawn(async move {
            loop {
                let value = client.increment(key, 1).await?;
                ensure!(value == counted.get() + 1, "{key} went from {} to {value}", counted.get());
                counted.send(value)?;
            }
        });
        Ok(Self { count, task })
    }

    async fn wait_for_progress(&mut self) -> Result<()> {
        let before = self.count.get();
        if self.count.wait_for(|count| *count > before + 20).await.is_ok() { Ok(()) } else { (&mut self.task).await? }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_moves_to_another_site_and_back_without_a_loss() -> Result<()> {
    let keys = Keys::new()?;
    let options = Options { arguments: keys.flags().map(str::to_owned).to_vec(), ..Options::default() };
    let (mut first, certificates) = Cluster::start_with_tls(&options).await?;
    let archive = Archive::begin_encrypted(&first).await?;
    let (cert, key) = certificates.user("admin")?;
    let flags = [("ca", certificates.ca_file()), ("cert", cert), ("key", key)];
    let flags = flags.map(|(name, file)| format!("--tls-{name}={}", file.display())).to_vec();
    let operator = Operator { certificates, archive, flags };

    let password_file = first.dir().join("password");
    std::fs::write(&password_file, PASSWORD)?;
    let password_file = password_file.to_str().context("a path")?;
    for command in [
        &["config", "set", "archive_timeout=1h"][..],
        &["user", "add", "admin", "--role", "admin", "--no-password"],
        &["user", "add", "app", "--role", "readwrite", "--new-password-file", password_file],
        &["access", "enable"],
    ] {
        operator.run(&first.endpoints().join(","), command).await?;
    }

    let names = ["s", "t", "u"].map(str::to_owned).to_vec();
    let mut second = Cluster::prepare(&Options { joining: names[1..].to_vec(), names, ..options })?;
    second.set_dialer(operator.certificates.dialer(Some("admin"))?);
    for name in second.names() {
        operator.certificates.issue_node(&name)?;
        let launch = second.launch_mut(&name);
        launch.set_flag("--tls-cert", &operator.certificates.node_file(&name).to_string_lossy());
        launch.set_flag("--tls-ca", &operator.certificates.ca_file().to_string_lossy());
    }

    let both_sites = [first.endpoints(), second.endpoints()].concat();
    let security = || Security::new().ca(operator.certificates.ca_file()).password("app", PASSWORD);
    let mut writers =
        [Writer::start(&both_sites, security(), "one").await?, Writer::start(&both_sites, security(), "two").await?];
    let mut wait_for_writers = async || {
        for writer in &mut writers {
            writer.wait_for_progress().await?;
        }
        anyhow::Ok(())
    };
    wait_for_writers().await?;

    operator.move_cluster(&mut first, &mut second, "s").await?;
    wait_for_writers().await?;
    second.start_node("t")?;
    second.start_node("u")?;

    // The other two members of the first cluster keep running.
    first.kill9("n1")?;
    first.empty("n1")?;
    first.exclude("n2");
    first.exclude("n3");
    operator.move_cluster(&mut second, &mut first, "n1").await?;
    wait_for_writers().await?;

    second.finish().await?;
    first.finish().await
}
