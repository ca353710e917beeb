use std::collections::HashMap;

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use super::status::{FACT_CHARS_MAX, MESSAGE_CHARS_MAX};
use super::*;
use crate::v1;

/// Errors of every reason, with all their codes and metadata.
pub(super) fn samples() -> Vec<RpcError> {
    let position = Position::new(TimelineId::new(3), Lsn::new(0x0100_00A0));
    vec![
        RpcError::new(Reason::Unauthenticated, "the token has expired; log in again"),
        RpcError::new(Reason::PermissionDenied, "user app lacks the role admin; an admin can grant it"),
        RpcError::rate_limited("user app is at its limit of 10 requests a second", Duration::from_millis(100)),
        RpcError::not_primary("a commit", "b", "10.0.0.2:7400"),
        RpcError::no_primary("a commit", "timeline 2 is being decided"),
        RpcError::not_ready("a read", "it is starting"),
        RpcError::not_confirmed("a linearizable read", "1 of 3 voters answered within 1000 ms"),
        RpcError::precondition_failed(b"k\xff\n", "no value", "a value"),
        RpcError::request_id_reused(RequestId::new([7; 16]), position),
        RpcError::commit_outcome_unknown(Some(position), UnknownWhy::Deadline),
        RpcError::commit_outcome_unknown(None, UnknownWhy::StepDown),
        RpcError::commit_outcome_unknown(Some(position), UnknownWhy::Stopping),
        RpcError::commit_outcome_unknown(Some(position), UnknownWhy::Cancelled),
        RpcError::queue_full(64 << 20),
        RpcError::no_space("b", 40 << 20, 64 << 20),
        RpcError::limit_exceeded("the key", 20_000, 16_384, "bytes"),
        RpcError::invalid_argument("a commit without operations; give at least one"),
        RpcError::wrong_cluster("00000000000000aa", "00000000000000bb"),
        RpcError::wrong_node("00000000000000aa", "00000000000000bb"),
        RpcError::position_abandoned("a read", position, Some(Lsn::new(7)), TimelineId::new(4)),
        RpcError::position_abandoned("a read", position, None, TimelineId::new(4)),
        RpcError::position_not_reached("a read", position, position, "it is behind"),
        RpcError::position_too_old("a read", position, Lsn::new(9)),
        RpcError::position_too_old("the scan", position, Lsn::new(9)).conflict_with_replay(
            "the scan",
            "hot_standby_feedback",
            "off",
            "turn it on",
        ),
        RpcError::too_stale("a read", 500, Some(900), Some(("b", "10.0.0.2:7400"))),
        RpcError::too_stale("a read", 500, None, None),
        RpcError::too_many_reads("a read", 4096, "reads wait"),
        RpcError::scan_expired(std::time::Duration::from_secs(60)),
        RpcError::node_busy("the request", 2000, "connections are open"),
        RpcError::not_leader("a proposal", Some(("c", "10.0.0.3:7400"))),
        RpcError::not_leader("a proposal", None),
        RpcError::wal_removed(
            "requested WAL segment 000000010000000000000001 has already been removed",
            "000000010000000000000001",
            Lsn::new(1 << 24),
            Lsn::new(1 << 25),
        ),
        RpcError::wal_damaged(
            "requested WAL segment 000000010000000000000001 is damaged on this node",
            "000000010000000000000001",
            Lsn::new(1 << 24),
        ),
        RpcError::not_a_number(b"k"),
        RpcError::number_overflow(b"k", i64::MAX, 1),
        RpcError::unknown_lease(understudy_types::LeaseId::new(7)),
        RpcError::key_locked(b"k", &"t1".parse().unwrap()),
        RpcError::global_id_in_use(&"t1".parse().unwrap()),
        RpcError::unknown_global_id(&"t1".parse().unwrap()),
        RpcError::too_many_prepared(1_000, "transactions"),
        RpcError::too_many_watchers(20_000),
        RpcError::unknown_slot(&"search".parse().unwrap()),
        RpcError::slot_active(&"search".parse().unwrap(), "indexer at 10.0.0.7"),
        RpcError::slot_lost(&"search".parse().unwrap(), "wal_removed", "its WAL was removed"),
        RpcError::unknown_subscription(&"east".parse().unwrap()),
        RpcError::name_in_use("slot", &"search".parse().unwrap()),
        RpcError::refused("a switchover", "c is 9000000 bytes behind"),
        RpcError::internal("the store failed; see the log of this node"),
    ]
}

#[test]
fn errors_survive_the_conversion_to_a_status_and_back() {
    for error in samples() {
        let status = Status::from(error.clone());
        assert_eq!(status.code(), error.code());
        assert_eq!(RpcError::from_status(&status), Some(error));
    }
}

#[test]
fn a_failure_in_a_batch_becomes_the_status_of_a_single_commit() {
    for error in samples() {
        let failure = v1::CommitFailure::from(error.clone());
        let status = Status::from(failure);
        assert_eq!(status.code(), error.code());
        assert_eq!(RpcError::from_status(&status), Some(error));
    }
}

#[test]
fn every_reason_has_a_sample_and_a_stable_name() {
    for reason in Reason::ALL {
        assert!(samples().iter().any(|error| error.reason == reason), "{reason}");
        assert_eq!(Reason::from_name(reason.as_str()), Some(reason));
    }
    assert_eq!(Reason::from_name("not_primary"), None);
}

#[test]
fn a_redirect_names_the_primary() {
    let error = RpcError::not_primary("a commit", "b", "10.0.0.2:7400");
    assert_eq!(error.get("primary"), Some("b"));
    assert_eq!(error.get("primary_address"), Some("10.0.0.2:7400"));
    assert!(error.message.contains("b at 10.0.0.2:7400"), "{}", error.message);
}

#[test]
fn the_error_for_a_full_disk_names_the_node_and_the_needed_space() {
    let error = RpcError::no_space("b", (40 << 20) + 7, (64 << 20) + 7);
    assert_eq!(
        error.message,
        "cannot write: the disk of b has 40 MiB free, writes need 65 MiB; free some space or enlarge the disk"
    );
    assert_eq!((error.get("node"), error.get("free_bytes")), (Some("b"), Some("41943047")));
    assert!(error.reason.is_retryable() && !error.reason.may_have_taken_effect());
}

#[test]
fn a_failed_precondition_names_the_key_and_the_conflict() {
    for (required, found, expected) in [
        ("no value", "version 0/0000000A@1", "not written: key \"a\" already exists (version 0/0000000A@1)"),
        ("a value", "no value", "not written: key \"a\" does not exist"),
        ("version 0/01@1", "no value", "not written: key \"a\" does not exist, expected version 0/01@1"),
        ("version 0/01@1", "version 0/02@1", "not written: key \"a\" has version 0/02@1, expected version 0/01@1"),
    ] {
        assert_eq!(RpcError::precondition_failed(b"a", required, found).message, expected);
    }
}

#[test]
fn a_long_binary_key_is_truncated_to_fit_into_a_header() {
    let error = RpcError::precondition_failed(&[0xff; 16 << 10], "no value", "a value");
    assert!(error.get("key").is_some_and(|key| key.len() <= 5 * KEY_CHARS_MAX), "{error:?}");
    assert_eq!(RpcError::precondition_failed(b"k\xff\n", "x", "y").get("key"), Some("k\\xff\\n"));
}

#[test]
fn statuses_of_other_origin_are_not_converted() {
    assert_eq!(RpcError::from_status(&Status::unavailable("connection refused")), None);
    let foreign = ErrorDetails::with_error_info("NOT_PRIMARY", "example.org", HashMap::new());
    assert_eq!(RpcError::from_status(&Status::with_error_details(Code::FailedPrecondition, "x", foreign)), None);
    let later = ErrorDetails::with_error_info("SOMETHING_NEW", DOMAIN, HashMap::new());
    assert_eq!(RpcError::from_status(&Status::with_error_details(Code::Aborted, "x", later)), None);
}

#[test]
fn long_messages_and_metadata_are_truncated_to_fit_into_a_header() {
    let error = RpcError::invalid_argument("x".repeat(4 << 20)).with("limit", "y".repeat(4 << 20));
    let status = Status::from(error);
    assert_eq!(status.message().len(), MESSAGE_CHARS_MAX + 3);
    assert!(
        status.details().len() < MESSAGE_CHARS_MAX + 2 * FACT_CHARS_MAX,
        "{} bytes of details",
        status.details().len()
    );
}
