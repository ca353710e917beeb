//! The races between a filler and the applier, step by step.

use parking_lot::Mutex;

use super::*;
use crate::key;
use crate::rocks::TAG_DELETION;

const BYTES_MAX: usize = 128 << 10;
const PUT: u8 = 1;

fn before(key: &str) -> Bytes {
    key::encode_prefix(key.as_bytes()).into()
}

fn opened_at_10() -> Mutex<OrderedCache> {
    Mutex::new(OrderedCache::new(BYTES_MAX, Lsn::new(10)))
}

fn write(cache: &Mutex<OrderedCache>, tag: u8, key: &str, lsn: u64) {
    let mut cache = cache.lock();
    cache.note_write(Version { prefix: &before(key), lsn: Lsn::new(lsn), stored: &[tag] });
    cache.note_all_written(Lsn::new(lsn));
}

fn filler<'a>(cache: &'a Mutex<OrderedCache>, from: &str, found: &[(u8, &str, u64)]) -> Filler<'a> {
    let mut filler = Filler::new(cache, &before(from), Order::Ascending, true, false);
    for (tag, key, lsn) in found {
        filler.pass(Version { prefix: &before(key), lsn: Lsn::new(*lsn), stored: &[*tag] });
    }
    filler
}

/// The keys of the span at `from`. Those for which the reader must ask RocksDB have a question mark.
fn read(cache: &Mutex<OrderedCache>, from: &str, at: u64) -> Option<String> {
    let at = Lsn::new(at);
    let FoundSpan { span, deletions } = cache.lock().find(&before(from), Order::Ascending, at, usize::MAX)?;
    let entries = span.entries_in(&span.range).map(|entry| (entry.prefix(), entry.version_at(at).is_some()));
    let deleted = deletions.iter().flat_map(|(log, _)| log.after(at).unwrap()).map(|write| (write.key, false));
    let show = |(key, is_known): (&[u8], bool)| format!("{}{}", char::from(key[0]), if is_known { "" } else { "?" });
    Some(Vec::from_iter(entries.chain(deleted).map(show)).join(" "))
}

#[test]
fn the_writes_that_a_scan_may_have_missed_are_replayed() {
    let cache = opened_at_10();
    let mut slow = filler(&cache, "a", &[(PUT, "b", 5), (PUT, "c", 5), (PUT, "d", 5)]);
    write(&cache, PUT, "c", 20);
    write(&cache, TAG_DELETION, "d", 21);
    write(&cache, PUT, "e", 22);
    slow.close(|| before("z"));

    assert_eq!(read(&cache, "a", 22).unwrap(), "b c? e?");
    assert_eq!(read(&cache, "a", 20).unwrap(), "b c? e? d?");
}

#[test]
fn a_scan_adds_nothing_if_the_writes_since_its_beginning_are_forgotten() {
    let cache = opened_at_10();
    let mut slow = filler(&cache, "a", &[]);
    (20..2_000).for_each(|lsn| write(&cache, PUT, "zz", lsn));
    slow.close(|| before("z"));
    assert_eq!(read(&cache, "a", 1_999), None);
}

#[test]
fn a_deletion_that_is_not_noted_yet_stays_in_a_gap() {
    let cache = opened_at_10();
    filler(&cache, "a", &[(TAG_DELETION, "m", 20)]).close(|| before("z"));
    assert_eq!(read(&cache, "m", 10), None);
}

#[test]
fn an_older_reader_asks_for_later_writes_or_gets_no_span() {
    let cache = opened_at_10();
    filler(&cache, "k", &[(PUT, "m", 5), (PUT, "n", 5)]).close(|| before("z"));
    write(&cache, TAG_DELETION, "m", 20);
    write(&cache, PUT, "n", 21);
    filler(&cache, "a", &[]).close(|| before("k"));

    assert_eq!(read(&cache, "a", 21).unwrap(), "n");
    assert_eq!(read(&cache, "a", 19).unwrap(), "n? m?");
    assert_eq!(read(&cache, "a", 9), None);
    assert_eq!(read(&cache, "a", 22), None);
}

#[test]
fn a_span_that_is_only_written_is_dropped() {
    let cache = opened_at_10();
    filler(&cache, "a", &[]).close(|| before("z"));
    for (lsns, is_kept) in [(100..300, true), (300..500, true), (500..800, false)] {
        lsns.for_each(|lsn| write(&cache, PUT, "m", lsn));
        assert_eq!(read(&cache, "a", 10).is_some(), is_kept);
    }
}

#[test]
fn a_bulk_load_into_a_span_evicts_nothing_and_a_full_cache_keeps_what_is_read() {
    let cache = opened_at_10();
    filler(&cache, "a", &[(PUT, "a", 5)]).close(|| before("b"));
    filler(&cache, "c", &[]).close(|| before("n"));
    (1_000..9_000).for_each(|lsn| write(&cache, PUT, &format!("m{lsn}"), lsn));
    assert!(cache.lock().span_bytes < BYTES_MAX / 8);

    for number in 1_000..3_000 {
        assert_eq!(read(&cache, "a", 10).unwrap(), "a");
        filler(&cache, &format!("x{number}"), &[]).close(|| before(&format!("x{number}z")));
        assert!(cache.lock().bytes() <= BYTES_MAX);
    }
}

#[test]
fn many_later_deletions_are_copied_only_for_a_span_that_saves_many_steps() {
    let cache = Mutex::new(OrderedCache::new(16 << 20, Lsn::new(10)));
    filler(&cache, "a", &[(PUT, "b", 5), (PUT, "c", 5)]).close(|| before("d"));
    filler(&cache, "m", &[]).close(|| before("n"));
    write(&cache, TAG_DELETION, "b", 11);
    for lsn in 12..6_000 {
        write(&cache, TAG_DELETION, &format!("m{lsn}"), lsn);
    }

    assert_eq!(read(&cache, "a", 10), None);
    assert_eq!(read(&cache, "a", 11).unwrap(), "c");
    assert!(read(&cache, "m", 10).is_some());
}
