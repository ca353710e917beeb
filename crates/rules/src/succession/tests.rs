use super::Handover::*;
use super::Kind::*;
use super::*;

/// One group for each way: restore, restore_from, promote, recover. One letter for each intent: copy, neither, replace.
///
/// `x` refuses, `a` asks, `w` waits. The others go on: `-` tells nobody, `f` fences, `F` also loses nothing.
fn verdicts(evidence: &Evidence, accepts_loss: bool, has_target: bool) -> String {
    let letter = |method, intent| match decide(Order { method, intent, accepts_loss, has_target }, evidence.clone()) {
        Verdict::Refuse(_) => 'x',
        Verdict::Ask => 'a',
        Verdict::Wait => 'w',
        Verdict::GoOn { successor_kind, is_complete, warnings } => {
            for finding in &evidence.findings {
                let may_be_outranked = matches!(finding.0, Guess | LastSeen) && (is_complete || has_target);
                assert_eq!(warnings.contains(finding), !may_be_outranked, "{finding:?}");
            }
            match (successor_kind, is_complete) {
                (None, false) => '-',
                (Some(SuccessorKind::Replaces), false) => 'f',
                (Some(SuccessorKind::Replaces), true) => 'F',
                other => panic!("{other:?}"),
            }
        }
    };
    let group =
        |method| String::from_iter([Some(Intent::Copy), None, Some(Intent::Replace)].map(|it| letter(method, it)));
    [RestoreMethod::Restore, RestoreMethod::RestoreFrom, RestoreMethod::Promote, RestoreMethod::Recover]
        .map(group)
        .join(" ")
}

#[test]
fn each_method_intent_and_kind_of_evidence_has_its_verdict() {
    const GO: &str = "-xf -xf -xf -xf";
    const WHOLE: &str = "-xF -xF -FF -xF";
    for (handover, seconds, kind, plain, with_accepted_loss, with_target) in [
        (Impossible, 0, None, GO, GO, GO),
        (Unasked, 0, None, "-xa -xa -xa -xa", GO, GO),
        (Unasked, 12, None, GO, GO, GO),
        (Asked, 11, None, "-xw -xw -ww -xw", GO, GO),
        (Asked, 12, Some(LastSeen), GO, GO, GO),
        (Answered, 29, None, "-xw -xw -ww -xw", GO, GO),
        (Answered, 30, None, "-xx -xx -xx -xx", GO, GO),
        (Demoted, 29, Some(Guess), "-xw -xw -ww -xw", "-xw -xw -ww -xw", GO),
        (Demoted, 30, None, "-xx -xx -xx -xx", GO, GO),
        (Ended, 0, Some(Notice), WHOLE, WHOLE, GO),
        (Ended, 0, Some(Guess), WHOLE, WHOLE, GO),
        (Ended, 0, Some(LastSeen), WHOLE, WHOLE, GO),
        (Ended, 0, Some(Revocable), GO, GO, GO),
        (Ended, 0, Some(Outdated), "-xf -xf -xx -xf", GO, GO),
        (Unasked, 0, Some(Guess), "-xa -xa -xx -xx", GO, GO),
        (Unasked, 0, Some(Outdated), "-xa -xa -xx -xa", GO, GO),
        (Impossible, 0, Some(Unreadable), "-xf -xx -xx -xx", GO, "-xf -xx -xf -xx"),
        (Unasked, 0, Some(Replaced), "-xx -xx -xx -xx", GO, "-xf -xx -xf -xx"),
        (Unasked, 0, Some(Claimed), "-xa -xa -xx -xx", GO, "-xf -xf -xf -xx"),
        (Unasked, 0, Some(Dismissed), "-xa -xx -xa -xa", GO, "-xf -xx -xf -xf"),
        (Ended, 0, Some(Dismissed), "-xF -xx -FF -xF", WHOLE, "-xf -xx -xf -xf"),
        (Unasked, 0, Some(Unreplayed), "xxx xxx xxx xxx", GO, "xxx xxx xxx xxx"),
        (Impossible, 0, Some(MajorityListens), "-xx -xx -xx -xx", GO, "-xx -xx -xx -xx"),
        (Impossible, 0, Some(MajorityAnswers), "-xx -xx -xx -xx", "-xx -xx -xx -xx", "-xx -xx -xx -xx"),
    ] {
        let findings = Vec::from_iter(kind.map(|kind| (kind, "a finding".to_owned())));
        let evidence = Evidence { findings, handover, waited: Duration::from_secs(seconds) };
        assert_eq!(verdicts(&evidence, false, false), plain, "{evidence:?}");
        assert_eq!(verdicts(&evidence, true, false), with_accepted_loss, "an accepted loss, {evidence:?}");
        assert_eq!(verdicts(&evidence, false, true), with_target, "a target, {evidence:?}");
    }
}

fn refusal_of(method: RestoreMethod, handover: Handover, kinds: &[Kind]) -> String {
    let order = Order { method, intent: Some(Intent::Replace), accepts_loss: false, has_target: false };
    let findings = kinds.iter().map(|kind| (*kind, format!("{kind:?}"))).collect();
    let verdict = decide(order, Evidence { findings, handover, waited: Duration::ZERO });
    let Verdict::Refuse(why) = verdict else { panic!("{verdict:?}") };
    why
}

#[test]
fn a_refusal_names_all_that_the_consent_would_waive() {
    assert_eq!(
        refusal_of(RestoreMethod::Recover, Impossible, &[LastSeen, Unreadable, Notice, Replaced]),
        "Unreadable; also, Replaced; also, LastSeen; to go on nevertheless, even without the last commits of the old cluster, \
         add --allow-data-loss"
    );
    assert_eq!(
        refusal_of(RestoreMethod::Promote, Asked, &[Unreplayed, Guess]),
        "Unreplayed; also, Guess; to go on nevertheless, even without the last commits of the old cluster, add \
         --allow-data-loss"
    );
    assert_eq!(
        refusal_of(RestoreMethod::RestoreFrom, Unasked, &[Replaced]),
        "Replaced; to go on nevertheless, even without the last commits of the old cluster, set restore_allow_data_loss"
    );
}

#[test]
fn a_refusal_offers_no_consent_that_would_not_help() {
    let why = refusal_of(RestoreMethod::Recover, Impossible, &[Claimed, MajorityAnswers]);
    assert_eq!(why, "MajorityAnswers; also, Claimed");
}
