//! The parts of a message as values, for code that repeats an error in other words. docs/reference/problems.md describes them.

use super::{Reason, RpcError};

/// The metadata that tells a particular problem from others with the same reason.
pub const KIND: &str = "kind";
/// The metadata with what is wrong, without the attempt and the advice.
pub const CAUSE: &str = "cause";
/// The metadata with the advice at the end of the message.
pub const ADVICE: &str = "advice";

const DATA_LOSS: &str = "data_loss";

impl RpcError {
    /// An error whose message is `problem` and then `advice`.
    pub fn advised(reason: Reason, problem: impl Into<String>, advice: &str) -> Self {
        Self::new(reason, problem).followed_by(advice)
    }

    /// Replaces the advice, for a caller who cannot follow the usual one.
    #[must_use]
    pub fn with_advice(mut self, advice: &str) -> Self {
        self.message.truncate(self.without_advice().len());
        self.followed_by(advice)
    }

    fn followed_by(mut self, advice: &str) -> Self {
        self.message += &format!("; {advice}");
        self.with(ADVICE, advice)
    }

    /// The message up to its advice. If the error does not name its advice, the last clause counts as that.
    pub fn without_advice(&self) -> &str {
        let problem = self.get(ADVICE).and_then(|advice| self.message.strip_suffix(advice)?.strip_suffix("; "));
        problem.or_else(|| Some(self.message.rsplit_once("; ")?.0)).unwrap_or(&self.message)
    }

    /// Refuses `operation` only because it may lose acknowledged commits. `loss` says which ones, and `advice` how to accept that.
    pub fn data_loss(operation: &str, loss: &str, advice: &str) -> Self {
        Self::refused(operation, loss).followed_by(advice).with(KIND, DATA_LOSS).with(CAUSE, loss)
    }

    /// What may be lost, if this is the refusal of a failover that `allow_data_loss` would permit.
    pub fn possible_loss(&self) -> Option<&str> {
        self.get(CAUSE).filter(|_| self.get(KIND) == Some(DATA_LOSS))
    }
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    fn received(error: RpcError) -> RpcError {
        RpcError::from_status(&Status::from(error)).unwrap()
    }

    #[test]
    fn advice_is_replaced_whatever_its_words() {
        let error = received(RpcError::advised(Reason::KeyLocked, "it is locked", "wait; or end it"));
        assert_eq!(error.message, "it is locked; wait; or end it");

        let error = error.with_advice("try again");
        assert_eq!(error.message, "it is locked; try again");
        assert_eq!(error.get("advice"), Some("try again"));
    }

    #[test]
    fn a_possible_loss_arrives_whole_whatever_the_advice() {
        let loss = "n1 is away; ".repeat(70);
        let error = received(RpcError::data_loss("a failover", &loss, "give your consent"));

        assert_eq!(error.reason, Reason::Refused);
        assert_eq!(error.get("kind"), Some("data_loss"));
        assert_eq!(error.possible_loss(), Some(loss.as_str()));
    }
}
