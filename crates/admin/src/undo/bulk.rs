//! Bulk commits, whose keys do not belong together, so that an undo may take back a part of them.
//!
//! A bulk command marks its request ids at both ends. The ids of an undo begin with the name of its series, which all releases
//! must agree on, so its bulk commits have the mark only at the end.

use understudy_engine::{Writer, ends_lease};
use understudy_types::RequestId;
use understudy_wal::CommitRecord;

pub(super) fn is_bulk(commit: &CommitRecord, writer: &Writer) -> bool {
    match writer {
        Writer::Expiry => true,
        Writer::Undo(_) => commit.request_id.is_some_and(ends_with_mark),
        Writer::Client | Writer::Subscription(_) => {
            commit.request_id.is_some_and(RequestId::is_bulk) || ends_lease(commit)
        }
    }
}

/// The request id for a commit of the undo `series`.
pub(super) fn undo_request_id(series: RequestId, random: RequestId, is_bulk: bool) -> RequestId {
    let id = if is_bulk {
        random.marked_as_bulk()
    } else if ends_with_mark(random) {
        RequestId::new(random.as_bytes().map(|byte| !byte))
    } else {
        random
    };
    id.in_series_of(series)
}

fn ends_with_mark(id: RequestId) -> bool {
    id.marked_as_bulk().in_series_of(id) == id
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commits_of_an_undo_are_one_series_with_or_without_the_mark() {
        let [series, plain] = [1, 2].map(|byte| RequestId::new([byte; 16]));
        for (random, marks) in [plain, plain.marked_as_bulk()].into_iter().flat_map(|id| [(id, false), (id, true)]) {
            let id = undo_request_id(series, random, marks);
            assert_eq!(id.in_series_of(series), id);
            assert_eq!(is_bulk(&CommitRecord::new(Some(id), Vec::new()), &Writer::Undo(Vec::new())), marks);
        }
    }
}
