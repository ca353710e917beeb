//! Checks that docs/reference/errors.md contains the table of error reasons. With `UPDATE_DOCS=1`, the test writes it.

use std::collections::BTreeSet;
use std::path::Path;

use tonic::Code;

use super::tests::samples;
use super::{ADVICE, Reason};

const BEGIN: &str = "<!-- begin errors -->\n";
const END: &str = "<!-- end errors -->";

/// What a reason means, and what a client does next.
fn explanation(reason: Reason) -> (&'static str, &'static str) {
    match reason {
        Reason::NotPrimary => ("Another node is the primary.", "at `primary_address`"),
        Reason::NoPrimary => (
            "This node knows no primary, for example during an election. With the metadata `fenced`, the cluster is [`demoted` or `replaced`](../operate/replace.md#a-fenced-cluster).",
            "after a pause",
        ),
        Reason::NotReady => ("The node is starting or stopping, or has no data to answer from.", "at another node"),
        Reason::NotConfirmed => ("No majority of voters confirmed the primary in time.", "after finding the primary"),
        Reason::PreconditionFailed => ("A precondition does not hold.", "read again, and make a new commit"),
        Reason::RequestIdReused => ("A commit with other operations has this request id.", "use a new id"),
        Reason::CommitOutcomeUnknown => (
            "The wait for the commit ended early. `why` is `deadline`, `step_down`, `stopping`, `cancelled` (by an \
             operator) or `busy` (no memory for the results).",
            "with the same request id",
        ),
        Reason::QueueFull => ("Too many commits wait on the primary.", "after a pause"),
        Reason::NoSpace => ("The disk of the primary is full.", "after a pause"),
        Reason::LimitExceeded => ("A key, a value, a request or its result is too large.", "split the request"),
        Reason::InvalidArgument => ("The request is malformed or contradictory.", "correct the request"),
        Reason::Refused => ("The state of the cluster does not allow an operator's request.", "read the message"),
        Reason::WrongCluster => ("The request or its token is for another cluster.", "check the addresses"),
        Reason::WrongNode => ("Reserved: the request is for another node.", "check the addresses"),
        Reason::PositionAbandoned => ("A failover lost the position of the token or read.", "start a new session"),
        Reason::PositionNotReached => ("The node did not reach the position in time.", "at another node"),
        Reason::PositionTooOld => (
            "The position is older than `history_retention`, or a scan on a standby has [lost its versions](../guide/reading.md#long-scans-on-a-standby).",
            "read at a later position",
        ),
        Reason::TooStale => ("The node's data is older than `max_staleness`.", "at another node"),
        Reason::TooManyReads => ("Too many reads wait, or too many scans run.", "after a pause, or at another node"),
        Reason::NodeBusy => ("The node is at its limit of connections, requests or bytes.", "after a pause"),
        Reason::ScanExpired => {
            ("The client stopped reading a scan.", "[after the last key](../guide/reading.md#scans)")
        }
        Reason::NotLeader => ("Reserved: another node is the Raft leader.", "at `leader_address`"),
        Reason::WalRemoved => ("The node no longer has the requested WAL.", "use another node or the archive"),
        Reason::WalDamaged => ("The requested WAL is damaged on this node.", "use another node or the archive"),
        Reason::Unauthenticated => {
            ("The token or password is missing, wrong or expired.", "[log in](../operate/security.md) again")
        }
        Reason::PermissionDenied => ("The user's roles or the host rules do not allow the request.", "ask an admin"),
        Reason::RateLimited => ("The user is at a limit, or has tried too many passwords.", "after `retry_after_ms`"),
        Reason::NotANumber => ("An increment met a value that is not a decimal integer.", "correct the value"),
        Reason::NumberOverflow => ("The result of an increment does not fit into 64 bits.", "reset the value"),
        Reason::UnknownLease => ("The lease has expired, was revoked, or never existed.", "ask for a new lease"),
        Reason::KeyLocked => ("A prepared transaction kept a key locked until the deadline.", "after a pause"),
        Reason::GlobalIdInUse => ("Another prepared transaction has this global id.", "use a new id"),
        Reason::UnknownGlobalId => ("No prepared transaction has this global id.", "it may be finished already"),
        Reason::TooManyPrepared => ("The cluster is at a limit for prepared transactions.", "after finishing some"),
        Reason::TooManyWatchers => ("The node is at its limit of watches.", "at another node"),
        Reason::UnknownSlot => ("No slot has this name.", "check the name"),
        Reason::SlotActive => ("Another consumer has the slot.", "end that consumer first"),
        Reason::SlotLost => {
            ("The cluster no longer keeps the WAL of the slot.", "drop the slot, and copy the data again")
        }
        Reason::UnknownSubscription => ("No subscription has this name.", "check the name"),
        Reason::NameInUse => ("Another slot, subscription or lease has this name or id.", "use another name"),
        Reason::Internal => ("An unexpected failure; the log of the node has more.", "with the same request id"),
    }
}

/// The name of a code in the gRPC specification, for example `OUT_OF_RANGE`.
fn code_name(code: Code) -> String {
    let name = format!("{code:?}");
    let words = name.char_indices().flat_map(|(at, letter)| {
        (at > 0 && letter.is_ascii_uppercase()).then_some('_').into_iter().chain([letter.to_ascii_uppercase()])
    });
    words.collect()
}

fn quoted(names: impl Iterator<Item = String>) -> Vec<String> {
    names.collect::<BTreeSet<_>>().iter().map(|name| format!("`{name}`")).collect()
}

fn row(reason: Reason) -> String {
    let errors = || samples().into_iter().filter(|error| error.reason == reason);
    let codes = quoted(errors().map(|error| code_name(error.code()))).join(" or ");
    // An error of any reason may have advice.
    let keys = errors().flat_map(|error| error.metadata.into_keys()).filter(|key| key != ADVICE);
    let metadata = quoted(keys).join(", ");
    let (meaning, next) = explanation(reason);
    let effect = if reason.may_have_taken_effect() { " **The request may have taken effect.**" } else { "" };
    let retry = if reason.is_retryable() { "yes," } else { "no;" };
    format!("| `{reason}` | {codes} | {meaning}{effect} | {retry} {next} | {metadata} |\n")
}

#[test]
fn the_documentation_lists_every_reason() {
    let rows = Reason::ALL.map(row).concat();
    let table = format!("| reason | gRPC code | meaning | retry | metadata |\n|---|---|---|---|---|\n{rows}");
    let folder = std::env::var("CARGO_MANIFEST_DIR").expect("cargo runs tests");
    let path = Path::new(&folder).join("../../docs/reference/errors.md");
    let text = std::fs::read_to_string(&path).expect("docs/reference/errors.md");
    let (before, rest) = text.split_once(BEGIN).expect("the beginning of the table");
    let (documented, after) = rest.split_once(END).expect("the end of the table");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, format!("{before}{BEGIN}{table}{END}{after}")).expect("written");
    } else {
        assert!(
            documented == table,
            "docs/reference/errors.md is out of date; run this test with UPDATE_DOCS=1:\n{table}"
        );
    }
}
