//! How the files of the request ids are merged.
//!
//! Request ids may be random. Each of their files then overlaps all others, and leveled compaction would rewrite every id about
//! ten times. They use tiered ("universal") compaction: a merge begins with the newest runs, and takes the next older one while
//! that is no larger than all before it together.
//!
//! Merging only runs of similar size would not do. Each checkpoint flushes a small file, which separates its neighbors. Once such
//! files fill the list of runs, every flush rewrites a large run.

use rocksdb::{DBCompactionStyle, Options, UniversalCompactOptions};

use crate::rocks::tuning::{
    L0_SLOWDOWN_WRITES_TRIGGER, L0_STOP_WRITES_TRIGGER, SIZE_AMPLIFICATION_PERCENT_MAX, SORTED_RUNS_MAX,
    SORTED_RUNS_PER_L0_FILE,
};

pub(crate) fn configure(options: &mut Options) {
    let mut tiers = UniversalCompactOptions::default();
    tiers.set_max_size_amplification_percent(SIZE_AMPLIFICATION_PERCENT_MAX);
    options.set_compaction_style(DBCompactionStyle::Universal);
    options.set_universal_compaction_options(&tiers);
    options.set_level_zero_file_num_compaction_trigger(SORTED_RUNS_MAX);
    options.set_level_zero_slowdown_writes_trigger(L0_SLOWDOWN_WRITES_TRIGGER * i32::from(SORTED_RUNS_PER_L0_FILE));
    options.set_level_zero_stop_writes_trigger(L0_STOP_WRITES_TRIGGER * i32::from(SORTED_RUNS_PER_L0_FILE));
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use rocksdb::{WaitForCompactOptions, WriteBatch};
    use understudy_types::{Lsn, RequestId, SystemId};

    use super::*;
    use crate::rocks::gc::samples::scramble;
    use crate::rocks::options::REQUESTS;
    use crate::{RocksConfig, RocksStore, Store, key};

    #[test]
    fn an_id_is_written_only_a_few_times_although_some_files_are_small() {
        let dir = tempfile::tempdir().unwrap();
        let store = RocksStore::open(&RocksConfig::new(dir.path(), SystemId::new(7))).unwrap();
        let (family, mut ids, mut written) = (store.family(REQUESTS), 0, HashMap::new());
        for flush in 1..=300 {
            let mut batch = WriteBatch::default();
            for _ in 0..if flush % 8 == 0 { 50 } else { 500 } {
                ids += 1;
                let id = RequestId::new(u128::from(scramble(ids)).to_le_bytes());
                batch.put_cf(&family, key::encode_request(&id, Lsn::new(ids)), [1; 20]);
            }
            store.db.write_without_wal(batch).unwrap();
            store.flush().unwrap();
            store.db.wait_for_compact(&WaitForCompactOptions::default()).unwrap();
            let mut files = store.db.live_files().unwrap();
            files.retain(|file| file.column_family_name == REQUESTS);
            assert!(files.len() <= SORTED_RUNS_MAX as usize, "{} files", files.len());
            written.extend(files.into_iter().map(|file| (file.name, file.num_entries)));
        }
        let times = written.values().sum::<u64>() as f64 / ids as f64;
        assert!(times < 4.5, "each id was written {times:.1} times");
    }
}
