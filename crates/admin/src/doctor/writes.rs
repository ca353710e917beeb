//! Writes that wait long for their turn on the primary.

use understudy_api::convert;
use understudy_api::v1::{self, Finding};

use super::Kind;

/// A batch job ordinarily waits a little.
const RISK_SECONDS: u64 = 2;
const FAILURE_SECONDS: u64 = 10;

pub(super) fn of(queue: &v1::WriteQueueStatus) -> Option<Finding> {
    let seconds = convert::duration(queue.oldest_wait?)?.as_secs();
    let v1::WriteQueueStatus { writes, cause, heaviest_client, .. } = queue;
    (seconds >= RISK_SECONDS).then(|| Finding {
        kind: Kind::WritesWait.to_string(),
        failing: seconds >= FAILURE_SECONDS,
        problem: format!("writes have waited for up to {seconds} s ({writes} in the queue), because {cause}"),
        advice: format!(
            "the largest share comes from {heaviest_client}, and clients that write less go first; \
             understudy activity shows what each client does"
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_wait_is_reported_with_its_cause_and_its_client() {
        let [short, long, failing] = [1_900, 2_000, 10_000].map(|ms| {
            of(&v1::WriteQueueStatus {
                writes: 9,
                oldest_wait: Some(convert::duration_from_millis(ms)),
                cause: "it is slow".to_owned(),
                heaviest_client: "192.0.2.1:5000".to_owned(),
            })
        });
        assert_eq!(short, None);
        let long = long.unwrap();
        assert_eq!(long.problem, "writes have waited for up to 2 s (9 in the queue), because it is slow");
        assert!(long.advice.contains("192.0.2.1:5000"));
        assert_eq!([long.failing, failing.unwrap().failing], [false, true]);
    }
}
