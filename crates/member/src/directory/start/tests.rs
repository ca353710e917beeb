use std::sync::Arc;

use understudy_types::{Position, TimelineId};
use understudy_wal::files::RealFiles;

use super::*;
use crate::directory::identity::FORMAT_VERSION;

fn name(text: &str) -> NodeName {
    text.parse().expect("a name")
}

fn open(path: &Path, node: &str) -> Result<DataDir, DataDirError> {
    DataDir::open(&RealFiles, path, &name(node), SegmentSize::DEFAULT)
}

#[test]
fn a_directory_keeps_its_identity_until_it_is_emptied() {
    let dir = tempfile::tempdir().expect("a directory");
    let first = open(dir.path(), "n1").expect("created").identity().clone();
    let again = open(dir.path(), "n1").expect("reopened").identity().clone();
    assert_eq!(first, again);
    fs::remove_dir_all(dir.path()).expect("emptied");
    let emptied = open(dir.path(), "n1").expect("created again").identity().clone();
    assert_ne!(first.node_id, emptied.node_id);
}

#[test]
fn only_one_process_can_open_a_directory() {
    let dir = tempfile::tempdir().expect("a directory");
    let held = open(dir.path(), "n1").expect("created");
    assert!(matches!(open(dir.path(), "n1"), Err(DataDirError::Locked { .. })));
    drop(held);
    open(dir.path(), "n1").expect("no longer locked");
}

#[tokio::test]
async fn refuses_the_directory_of_another_node_cluster_or_version() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut held = open(dir.path(), "n1").expect("created");
    held.join_cluster(Arc::new(RealFiles), SystemId::new(7), SegmentSize::MIN).await.expect("joined");
    held.join_cluster(Arc::new(RealFiles), SystemId::new(7), SegmentSize::MIN).await.expect("the same cluster");
    let other =
        held.join_cluster(Arc::new(RealFiles), SystemId::new(8), SegmentSize::MIN).await.expect_err("another cluster");
    assert!(
        other.to_string().contains("0000000000000007") && other.to_string().contains("0000000000000008"),
        "{other}"
    );
    drop(held);

    let error = open(dir.path(), "n2").expect_err("another node");
    assert!(error.to_string().contains("\"n1\"") && error.to_string().contains("\"n2\""), "{error}");
    let again = open(dir.path(), "n1").expect("reopened");
    assert_eq!(
        again.identity().segment_size,
        SegmentSize::MIN,
        "the size of the cluster, not of the server's settings"
    );
    drop(again);

    let path = dir.path().join("identity");
    let text = fs::read_to_string(&path).expect("text").replace("\"format_version\": 1", "\"format_version\": 99");
    fs::write(&path, &text).expect("written");
    assert!(matches!(open(dir.path(), "n1"), Err(DataDirError::IdentityLost { .. })), "the checksum is wrong");
    fs::write(&path, text.trim_end()).expect("written");
    let error = open(dir.path(), "n1").expect_err("another version");
    assert!(matches!(error, DataDirError::FormatVersion { found: 99, expected: FORMAT_VERSION, .. }), "{error}");
    fs::write(&path, "nonsense").expect("written");
    assert!(matches!(open(dir.path(), "n1"), Err(DataDirError::IdentityLost { .. })));
}

#[test]
fn refuses_a_directory_with_foreign_files() {
    let dir = tempfile::tempdir().expect("a directory");
    fs::write(dir.path().join("thesis.tex"), "precious").expect("written");
    assert!(matches!(open(dir.path(), "n1"), Err(DataDirError::Foreign { .. })));
    assert!(!dir.path().join(LOCK).exists());
}

#[tokio::test]
async fn restored_data_gets_an_identity_and_is_restored_data_until_its_cluster_exists() {
    let dir = tempfile::tempdir().expect("a directory");
    fs::create_dir(dir.path().join("store")).expect("created");
    fs::write(dir.path().join("restoring"), "{}").expect("written");
    let unfinished = open(dir.path(), "n1").expect_err("unfinished");
    assert!(unfinished.to_string().contains("run the same \"understudy restore\" command again"), "{unfinished}");
    fs::remove_file(dir.path().join("restoring")).expect("removed");

    let described = NewCluster {
        access: Default::default(),
        former_members: Default::default(),
        predecessor: None,
        slots_need: None,
        version: Default::default(),
        system_id: SystemId::new(8),
        old_system_id: SystemId::new(7),
        segment_size: SegmentSize::MIN,
        end: Position::new(TimelineId::FIRST, SegmentSize::MIN.log_start()),
        last_time_us: 0,
        history: Vec::new(),
        settings: Default::default(),
        old_archive_command: String::new(),
        reason: "restored".to_owned(),
        rewind: None,
    };
    let text = serde_json::to_vec(&described).expect("plain data");
    fs::write(dir.path().join("restored"), &text).expect("written");
    for _ in 0..2 {
        let data_dir = open(dir.path(), "n1").expect("accepted");
        assert_eq!(data_dir.new_cluster(), Some(&described));
        assert_eq!(data_dir.identity().segment_size, SegmentSize::MIN, "not the one that was asked for");
    }
    let mut data_dir = open(dir.path(), "n1").expect("accepted");
    data_dir.join_cluster(Arc::new(RealFiles), SystemId::new(8), SegmentSize::MIN).await.expect("joined");
    assert_eq!(data_dir.new_cluster(), None);
    drop(data_dir);
    // A process that was killed in between leaves the description behind.
    fs::write(dir.path().join("restored"), &text).expect("written");
    assert_eq!(open(dir.path(), "n1").expect("accepted").new_cluster(), None);
    assert!(!dir.path().join("restored").exists());
}
