//! `understudy recover`: makes a new cluster of one survivor, without a server.

use serde_json::json;
use understudy_api::convert::timestamp_from_micros;
use understudy_server::survivor::Survivor;

use crate::args::{Output, RecoverArgs};
use crate::exit::Exit;
use crate::output::{print, print_json};
use crate::restore::archive_command_note;

pub async fn run(output: Output, args: RecoverArgs) -> anyhow::Result<Exit> {
    let dir = args.data_dir.display().to_string();
    let path = args.data_dir.clone();
    anyhow::ensure!(
        path.join("identity").exists(),
        "{dir} has no data of a member of a cluster: it is another directory, or was recovered already and its server can be started"
    );
    let survivor = tokio::task::spawn_blocking(move || Survivor::open(&path)).await??;
    let (name, system_id) = (survivor.identity().name.clone(), survivor.identity().system_id);
    let (others, has_everything) = (survivor.others().join(", "), survivor.has_everything());
    let with_others = if others.is_empty() { String::new() } else { format!(" with {others}") };
    let next = survivor.others().first().cloned().unwrap_or_else(|| "NAME".to_owned());
    let loss = match has_everything {
        true => format!("{name} has every acknowledged commit, as far as it knows"),
        false => format!("commits that only {others} have are lost for good"),
    };
    let damage = survivor.damage().map_or_else(String::new, |found| {
        format!("\nThe data of {name} is damaged, and parts of it may be unreadable: {found}\n")
    });
    if !args.yes {
        let last = tokio::task::block_in_place(|| survivor.last_record());
        let (lsn, time) = last.map(|(lsn, time_us)| (lsn, timestamp_from_micros(time_us).to_string())).unzip();
        let reach = match lsn.zip(time.as_ref()) {
            Some((lsn, time)) => {
                format!("Its WAL reaches up to {lsn}, written at {time}. Of several survivors, take the latest.")
            }
            None => "It has no WAL that shows how far its data reaches.".to_owned(),
        };
        let text = format!(
            "{dir} is the data of {name}, a member of cluster {system_id}{with_others}.\n\
             If a majority of them can still be started, do that instead: nothing is lost then.\n\n\
             {reach}\n\
             A new cluster with the data of {name} alone: {loss}.\n{damage}\
             To make it, repeat the command with --yes. Never start the other nodes with their old data again.\n"
        );
        match output {
            Output::Table => print(&text)?,
            Output::Json => print_json(&json!({
                "name": name, "others": survivor.others(), "complete": has_everything, "end_lsn": lsn, "end_time": time,
            }))?,
        }
        return Ok(Exit::Done);
    }
    let new = survivor.recover().await?;
    match output {
        Output::Table => print(&format!(
            "the data of {name} up to {} belongs to the new cluster {}; {loss}\n\n\
             start its server with its usual options, but without --initial-cluster and --join.\n\
             then add other nodes, each with an empty directory and its own addresses:\n  \
             understudy server --name {next} --data-dir DIR --listen ... --peer-listen ... --join ADDRESS\n\
             where ADDRESS is the --peer-listen address of {name}\n{}",
            new.end,
            new.system_id,
            archive_command_note(&new.old_archive_command)
        ))?,
        Output::Json => {
            print_json(&json!({ "name": name, "system_id": new.system_id.to_string(), "complete": has_everything }))?
        }
    }
    Ok(Exit::Done)
}
