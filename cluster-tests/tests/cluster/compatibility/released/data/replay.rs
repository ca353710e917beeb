//! The Raft log of every release gives the cluster state that it gave when the release was recorded, or under 0.6.0 for
//! earlier ones. `rules/src/state/replay.rs` says what is at stake.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use understudy_rules::state::ClusterState;
use understudy_types::NodeId;
use understudy_wal::small_file;

use crate::compatibility::released::fixture::Fixture;
use crate::compatibility::released::{is_recording, path};

/// The cluster state of each data directory.
type States = BTreeMap<String, ClusterState>;

#[test]
fn every_raft_log_replays_to_its_recorded_state() -> Result<()> {
    let mut checked = 0;
    for entry in std::fs::read_dir(path("data"))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let Some(commit) = name.strip_suffix(".tar.zst") else { continue };
        let present = replay_all(&Fixture::unpack(commit)?)?;

        let file = path(&format!("data/{commit}.states.zst"));
        if is_recording() && !file.exists() {
            std::fs::write(&file, zstd::encode_all(&serde_json::to_vec(&present)?[..], 19)?)?;
        }
        let recorded: States = serde_json::from_slice(&zstd::decode_all(std::fs::File::open(&file)?)?)?;

        // As JSON, because the equality of a cluster state ignores a field.
        ensure!(recorded.keys().eq(present.keys()), "{commit} has other data directories");
        for (dir, state) in &present {
            let expected = serde_json::to_string(&recorded[dir])?;
            let found = serde_json::to_string(state)?;
            ensure!(found == expected, "{dir} of {commit} replays to\n{found}\ninstead of\n{expected}");
        }
        checked += 1;
    }
    ensure!(checked >= 9, "only {checked} releases were found");
    Ok(())
}

fn replay_all(fixture: &Fixture) -> Result<States> {
    let mut states = States::new();
    for entry in std::fs::read_dir(fixture.path(""))? {
        let entry = entry?;
        if entry.path().join("raft").is_dir() {
            states.insert(entry.file_name().to_string_lossy().into_owned(), replay(&entry.path())?);
        }
    }
    Ok(states)
}

pub(super) fn replay(dir: &Path) -> Result<ClusterState> {
    let identity: Value = small_file::decode(&std::fs::read(dir.join("identity"))?)?;
    let node = NodeId::new(identity["node_id"].as_u64().context("a node id")?);
    Ok(understudy_raft::read_state(dir, node)?)
}
