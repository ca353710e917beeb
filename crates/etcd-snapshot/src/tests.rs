use std::io::{self, Write};

use bytes::Bytes;
use prost::Message;
use understudy_etcd_api::mvccpb::KeyValue;
use understudy_testkit::fuzz;

use crate::bolt::read::Bolt;
use crate::bolt::write::Builder;
use crate::writer::revision_key;
use crate::{Auth, COMPACTION_KEYS, KEY_BUCKET, LEASE_BUCKET, META_BUCKET, SnapshotReader, SnapshotWriter};

const REVISION: i64 = 1_000;
const HASH_BYTES: usize = 32;

/// In the order of their names. Several share a revision.
fn entries(count: i64, value_bytes: usize) -> Vec<KeyValue> {
    let value = Bytes::from(vec![7; value_bytes]);
    let entry = |n: i64| KeyValue {
        key: format!("key/{n:06}").into(),
        create_revision: 2,
        mod_revision: 2 + n * 37 % 50,
        version: n + 1,
        value: value.clone(),
        lease: -(n % 2),
    };
    (0..count).map(entry).collect()
}

fn write(entries: &[KeyValue]) -> Vec<u8> {
    let mut writer = SnapshotWriter::new(REVISION, Auth::OnlyRoot, std::env::temp_dir());
    for entry in entries {
        writer.add_key(entry).unwrap();
    }
    for (id, ttl_seconds) in [(-1, 1), (5, 60), (-1, 30)] {
        writer.add_lease(id, ttl_seconds).unwrap();
    }

    let mut file = Vec::new();
    writer.finish(|| true, |chunk, _| file.write_all(&chunk)).unwrap();
    file
}

fn read(bytes: &[u8]) -> io::Result<(SnapshotReader, Vec<KeyValue>)> {
    let mut file = tempfile::tempfile()?;
    file.write_all(bytes)?;
    let reader = SnapshotReader::open(file, std::env::temp_dir())?;
    let mut keys = reader.keys(Bytes::new())?;
    let entries = std::iter::from_fn(|| keys.next_entry().expect("damage is found by the first check")).collect();
    Ok((reader, entries))
}

#[test]
fn trees_of_each_shape_are_read_back() {
    for (count, value_bytes) in [(0, 0), (1, 0), (5_000, 10), (101, 9_000), (102, 9_000), (202, 9_000), (5, 4 << 20)] {
        let entries = entries(count, value_bytes);
        let (reader, found) = read(&write(&entries)).unwrap();
        assert!(found == entries, "{count} values of {value_bytes} bytes");
        assert_eq!(reader.revision, REVISION);
        assert_eq!(Vec::from_iter(reader.leases), [(-1, 30), (5, 60)]);
    }
}

#[test]
fn a_protected_snapshot_has_authentication_on_and_only_root() {
    let records = |auth| {
        let mut file = tempfile::tempfile().unwrap();
        let writer = SnapshotWriter::new(REVISION, auth, std::env::temp_dir());
        writer.finish(|| true, |chunk, _| file.write_all(&chunk)).unwrap();
        let bolt = Bolt::open(&file, file.metadata().unwrap().len() - HASH_BYTES as u64).unwrap();

        let mut lines = Vec::new();
        for bucket in ["auth", "authRoles", "authUsers"] {
            let visited = bolt.visit(bucket.as_bytes(), |entry| {
                lines.push(format!("{bucket}/{} {}", entry.key.escape_ascii(), entry.value.escape_ascii()));
                Ok(())
            });
            visited.unwrap();
        }
        lines
    };

    assert!(records(Auth::Open).is_empty());
    assert_eq!(
        records(Auth::OnlyRoot),
        [
            r"auth/authEnabled \x01",
            r"auth/authRevision \x00\x00\x00\x00\x00\x00\x00\x01",
            r"authRoles/root \n\x04root",
            r"authUsers/root \n\x04root\x1a\x04root",
        ]
    );
}

#[test]
fn a_changed_or_truncated_snapshot_is_refused() {
    let file = write(&entries(20, 2_000));
    let is_refused = |bytes: &[u8]| read(bytes).is_err_and(|error| error.kind() == io::ErrorKind::InvalidData);
    for at in (0..file.len() - HASH_BYTES).step_by(1_024).chain([HASH_BYTES, file.len() - 1]) {
        let mut changed = file.clone();
        changed[at] ^= 1;
        assert!(is_refused(&changed), "a bit at {at}");
        assert!(is_refused(&file[..at]), "the end at {at}");
    }
}

/// A file without a hash that is compacted at revision 5. A put has a revision, its number within that, a key and a version.
fn member_file(puts: &[(i64, u64, &'static str, i64)]) -> Vec<u8> {
    let mut pages = Vec::new();
    let mut builder = Builder::new(|node: &[u8]| pages.write_all(node));
    for &(mod_revision, number, key, version) in puts {
        // Each put fills a leaf.
        let put =
            KeyValue { key: key.into(), mod_revision, version, value: vec![0; 9_000].into(), ..KeyValue::default() };
        builder.put(revision_key(mod_revision, number), put.encode_to_vec()).unwrap();
    }
    builder.end_bucket(KEY_BUCKET).unwrap();
    builder.end_bucket(LEASE_BUCKET).unwrap();
    builder.put(COMPACTION_KEYS[1].to_vec(), revision_key(5, 0)).unwrap();
    builder.end_bucket(META_BUCKET).unwrap();
    [builder.finish().unwrap().first_pages(), pages].concat()
}

#[test]
fn a_member_file_with_a_gap_in_its_history_is_refused() {
    let puts = [(3, 4, "a", 7), (6, 0, "b", 1), (7, 0, "c", 1), (7, 1, "d", 1), (7, 2, "a", 8)];
    assert_eq!(read(&member_file(&puts)).unwrap().0.revision, 7);

    for lost in 0..puts.len() - 1 {
        let error = read(&member_file(&[&puts[..lost], &puts[lost + 1..]].concat())).err().expect("a refusal");
        assert!(error.to_string().contains("missing"), "{lost}: {error}");
    }
}

#[test]
fn a_page_of_another_moment_is_refused_below_the_compaction_too() {
    let [old, new] = [2, 3].map(|revision| member_file(&[(revision, 0, "a", 1), (4, 0, "b", 1)]));
    let after_first_leaf = 6 * 4_096;
    let error = read(&[&new[..after_first_leaf], &old[after_first_leaf..]].concat()).err().expect("a refusal");
    assert!(error.to_string().contains("does not belong to its branch"), "{error}");
}

#[test]
fn a_top_page_that_has_become_an_old_leaf_is_refused() {
    let mut file = member_file(&[(2, 0, "a", 1), (6, 0, "b", 1)]);
    // The bucket has its top in page 9, and its first leaf in page 3.
    let bucket = file.windows(4).rposition(|bytes| bytes == b"key\x09").unwrap();
    file[bucket + 3] = 3;
    let error = read(&file).err().expect("a refusal");
    assert!(error.to_string().contains("missing from its tree"), "{error}");
}

/// Three bytes of the input overwrite one byte near the start of a page, in a file without a hash.
#[test]
fn fuzz_etcd_snapshot() {
    let mut file = write(&entries(20, 2_000));
    file.truncate(file.len() - HASH_BYTES);
    let pages = file.len() / 4_096;
    let examples: Vec<Vec<u8>> =
        (0..pages as u8).flat_map(|page| [8, 10, 12, 24, 40].map(|at| vec![page, at, page])).collect();

    fuzz::run(&examples, &[b"\0", b"\x01", b"\xFF"], |input| {
        let mut changed = file.clone();
        for edit in input.chunks_exact(3).take(64) {
            changed[usize::from(edit[0]) % pages * 4_096 + usize::from(edit[1])] = edit[2];
        }
        match read(&changed) {
            Ok((_, entries)) => {
                assert!(entries.is_sorted_by(|one, next| one.key < next.key));
                format!("{} keys", entries.len())
            }
            Err(error) => {
                assert_eq!(error.kind(), io::ErrorKind::InvalidData);
                error.to_string()
            }
        }
    });
}
