//! A session with keys, backups, probes, an incident, settings and failovers.

use anyhow::{Result, ensure};
use cluster_tests::cluster::{Options, WAIT_MAX};
use cluster_tests::view::View;

use super::Session;
use super::facts::add_fields;
use crate::backup::archive::Archive;

pub const LIST: &str = "session.txt";

const PROBES: [&str; 12] = [
    "/liveness",
    "/connected",
    "/health",
    "/readiness",
    "/primary",
    "/leader",
    "/read-write",
    "/replica",
    "/replica?lag=16MB",
    "/replica?lag=much",
    "/read-only",
    "/read-only?lag=16777216",
];

#[tokio::test(flavor = "multi_thread")]
async fn exit_codes_json_fields_and_probes_stay_the_same() -> Result<()> {
    let mut session = Session::start(LIST, &Options::default()).await?;
    let archive = Archive::begin(&session.cluster).await?;
    session.words.insert("URL", archive.url());

    use_keys(&mut session).await?;
    back_up(&mut session, &archive).await?;
    monitor(&mut session).await?;
    investigate(&mut session).await?;
    operate(&mut session).await?;
    lose_the_majority(&mut session).await?;
    session.finish().await
}

async fn use_keys(session: &mut Session) -> Result<()> {
    session.write("keys.jsonl", "{\"key\": \"loaded\", \"value\": \"1\"}\n")?;
    session
        .run(&[
            "put greeting hello --request-id 00000000000000000000000000000001",
            "put greeting hello --request-id 00000000000000000000000000000001 --durability on",
            "put greeting other --request-id 00000000000000000000000000000001",
            "put greeting other --if-absent",
            "put --hex-key ff00 binary",
            "put greeting",
            "get greeting",
            "get missing",
            "load keys.jsonl",
            "load missing.jsonl",
            "scan",
            "dump",
            "delete loaded",
            "delete loaded --durability remote_apply",
        ])
        .await
}

async fn back_up(session: &mut Session, archive: &Archive) -> Result<()> {
    session.run(&["backup create --label weekly", "put later 1", "restore-point here", "wal switch"]).await?;
    archive.wait_complete(&session.cluster).await?;
    session
        .run(&[
            "backup list",
            "backup list --from URL",
            "backup verify",
            "backup expire --keep 1",
            "restore --from URL --data-dir restored --to-name here --copy",
            "restore --from URL --data-dir unknown --to-name nowhere --copy",
            "wal dump n1 --kind commit --kind restore-point --values",
            "wal dump n1 --stats",
        ])
        .await
}

async fn monitor(session: &mut Session) -> Result<()> {
    let (primary, standby) = session.find_roles().await?;
    session
        .observe(&["status", "history", "events", "why", "replication", "sync", "sync waiting", "members list"])
        .await?;
    probe(session, "primary", &primary).await?;
    probe(session, "standby", &standby).await?;
    session.scrape("/metrics", &primary).await
}

async fn investigate(session: &mut Session) -> Result<()> {
    let put = session.json("put mistake/a 1").await?;
    session.words.insert("COMMIT", put["position"].to_string());

    session
        .run(&[
            "usage --exact",
            "changes --prefix mistake/",
            "undo COMMIT",
            "undo COMMIT --apply",
            "activity end PRIMARY 127.0.0.1:1",
            "verify",
            "debug bundle bundle.tar.gz",
        ])
        .await?;
    session.observe(&["activity"]).await
}

async fn operate(session: &mut Session) -> Result<()> {
    session.write("good.toml", "name = \"a\"\n[cluster]\nsync_mode = \"required\"\n")?;
    session.write("bad.toml", "nmae = \"a\"\n")?;
    session
        .run(&[
            "config check good.toml",
            "config check bad.toml",
            "server --config bad.toml",
            "config show sync_mode",
            "config set backup_keep=3",
            "config set backup_keep=many",
            "config reset backup_keep",
            "pause",
            "resume",
            "sync cancel --all",
            "members remove nobody",
            "promote",
            "switchover",
        ])
        .await?;
    session.find_roles().await?;
    session.run(&["failover --to STANDBY"]).await?;
    session.find_roles().await?;
    session.run(&["restart STANDBY"]).await
}

async fn lose_the_majority(session: &mut Session) -> Result<()> {
    let (primary, standby) = session.find_roles().await?;
    session.run(&["config set primary_timeout=1s", "stop STANDBY"]).await?;
    session.cluster.wait_exit(&standby).await?;
    for name in session.cluster.names().iter().filter(|name| ![&primary, &standby].contains(name)) {
        session.cluster.kill9(name)?;
    }
    let is_read_only = |view: &View| (!view.answer(&primary)?.writable).then_some(());
    session.cluster.wait_for("the primary to accept no writes", WAIT_MAX, is_read_only).await?;

    let (code, _) = session.output("status --timeout 1s").await?;
    session.facts.insert(format!("status without a majority | exit {code}"));
    let (code, _) = session.request(&primary, "GET", "/primary").await?;
    session.facts.insert(format!("/primary without a majority | GET {code}"));

    session.cluster.kill9(&primary)?;
    session.run(&["get unreachable", "recover --data-dir PRIMARY", "recover --data-dir PRIMARY --replace --yes"]).await
}

async fn probe(session: &mut Session, role: &str, name: &str) -> Result<()> {
    for path in PROBES {
        let (code, body) = session.request(name, "GET", path).await?;
        for method in ["HEAD", "OPTIONS"] {
            ensure!(session.request(name, method, path).await?.0 == code, "{method} {path} differs from GET");
        }
        session.facts.insert(format!("{path} of a {role} | GET {code}"));
        add_fields(&mut session.facts, &format!("{path} of a {role} | "), &serde_json::from_str(&body)?);
    }
    Ok(())
}
