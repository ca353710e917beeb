//! A session with an encrypted repository, in which a cluster moves to another site and is replaced there.

use anyhow::{Context, Result};
use cluster_tests::cluster::{Options, WAIT_MAX};
use cluster_tests::view::View;

use super::Session;
use crate::backup::archive::Archive;
use crate::backup::encryption::Keys;

pub const LIST: &str = "session-sites.txt";

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_of_a_move_stay_the_same() -> Result<()> {
    let keys = Keys::new()?;
    let names = ["n1", "n2", "n3"].map(str::to_owned).to_vec();
    let arguments = keys.flags().map(str::to_owned).to_vec();
    let options = Options { joining: names[1..].to_vec(), names, arguments, ..Options::default() };
    let mut session = Session::start(LIST, &options).await?;

    let archive = Archive::begin_encrypted(&session.cluster).await?;
    session.words.extend([("URL", archive.url()), ("KEY", keys.flags()[1].to_owned())]);
    for (word, name) in [("FIRST", "n1"), ("SECOND", "n2"), ("THIRD", "n3")] {
        session.words.insert(word, session.cluster.address(name).to_owned());
    }

    back_up(&mut session).await?;
    move_away(&mut session, &archive).await?;
    replace(&mut session).await?;
    session.finish().await
}

async fn back_up(session: &mut Session) -> Result<()> {
    session
        .run(&[
            "put greeting hello",
            "backup create",
            "backup rekey --from URL --archive-key-file KEY",
            "backup verify --from URL --archive-key-file KEY",
            "backup verify --from URL",
            "demote --endpoints FIRST --timeout 30s",
            "demote --cancel --endpoints FIRST",
        ])
        .await
}

async fn move_away(session: &mut Session, archive: &Archive) -> Result<()> {
    let launch = session.cluster.launch_mut("n2");
    launch.remove_flag("--join");
    launch.set_flag("--standby-of", &archive.url());
    session.cluster.start_node("n2")?;
    let follows = |view: &View| view.answer("n2")?.recovery.as_ref()?.position;
    session.cluster.wait_for("the standby to follow", WAIT_MAX, follows).await?;

    session
        .run(&["demote --endpoints FIRST --timeout 60s", "put greeting late --endpoints FIRST --timeout 1s"])
        .await?;
    session.run(&["promote --endpoints SECOND --timeout 60s", "backup create --endpoints SECOND"]).await
}

async fn replace(session: &mut Session) -> Result<()> {
    remember_system_id(session, "OLD", "n2").await?;
    session.run(&["restore --from URL --archive-key-file KEY --system-id OLD --data-dir n3 --replace"]).await?;

    session.cluster.launch_mut("n3").remove_flag("--join");
    session.cluster.start_node("n3")?;
    session.run(&["put greeting again --endpoints THIRD --timeout 60s"]).await?;
    let is_fenced = |view: &View| (!view.answer("n2")?.writable).then_some(());
    session.cluster.wait_for("the fence", WAIT_MAX, is_fenced).await?;

    remember_system_id(session, "NEW", "n3").await?;
    session.run(&["fence OLD --by NEW --in URL", "fence OLD --by NEW --in URL --archive-key-file KEY"]).await?;
    session.run(&["unfence OLD --endpoints SECOND", "unfence NEW --endpoints SECOND"]).await
}

async fn remember_system_id(session: &mut Session, word: &'static str, name: &str) -> Result<()> {
    let status = session.cluster.client(name, WAIT_MAX).status().await.context("no status")?;
    session.words.insert(word, status.system_id);
    Ok(())
}
