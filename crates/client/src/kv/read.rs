//! The options of reads: consistency, age of the data, and which nodes answer.

use std::time::Duration;

use understudy_api::{convert, v1};
use understudy_types::{Position, SessionToken};

/// What a read is guaranteed to see.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Consistency {
    /// Every commit that was acknowledged at level `on` or `remote_apply` before the read began. Only the primary
    /// answers.
    #[default]
    Linearizable,
    /// At least everything up to the position of the token: the session's own commits and reads.
    Session,
    /// What the answering node has applied. The data may be old. No failover undoes it, except in mode `async`.
    Eventual,
    /// Exactly what was written up to this position. Every node returns the same answer.
    At(Position),
}

/// Which nodes answer a read that is not linearizable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReadPreference {
    /// The primary, or a streaming standby while the primary fails or is silent.
    Primary,
    /// The primary and all streaming standbys, in turn.
    #[default]
    Any,
    /// The streaming standbys, in turn, or the primary if none of them answers.
    PreferStandby,
    /// The endpoints given to the client, in turn, whatever their role.
    Endpoints,
}

/// The options of a read. By default it is linearizable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[must_use]
pub struct ReadOptions {
    pub(crate) consistency: Consistency,
    pub(crate) token: Option<SessionToken>,
    pub(crate) max_staleness: Option<Duration>,
    pub(crate) preference: ReadPreference,
    /// No standby is asked, whatever the consistency is.
    pub(crate) is_pinned: bool,
}

impl ReadOptions {
    /// See [`Consistency::Linearizable`].
    pub fn linearizable() -> Self {
        Self::default()
    }

    /// See [`Consistency::Session`]. Without a token the read starts a session. [`crate::Session`] manages the token
    /// automatically.
    pub fn session(token: Option<SessionToken>) -> Self {
        Self { consistency: Consistency::Session, token, ..Self::default() }
    }

    /// See [`Consistency::Eventual`].
    pub fn eventual() -> Self {
        Self { consistency: Consistency::Eventual, ..Self::default() }
    }

    /// See [`Consistency::At`].
    pub fn at(position: Position) -> Self {
        Self { consistency: Consistency::At(position), ..Self::default() }
    }

    /// The read sees at least everything up to the position of `token`. With it, a linearizable read also sees a commit
    /// at level `off` or `local`.
    pub fn token(mut self, token: SessionToken) -> Self {
        self.token = Some(token);
        self
    }

    /// Limits the age of the data of eventual and session reads; at least 1 ms. Nodes with older data are skipped.
    pub fn max_staleness(mut self, age: Duration) -> Self {
        self.max_staleness = Some(age);
        self
    }

    /// Determines which nodes answer. It has no effect on linearizable reads, which only the primary answers.
    pub fn preference(mut self, preference: ReadPreference) -> Self {
        self.preference = preference;
        self
    }

    pub(crate) fn needs_primary(&self) -> bool {
        self.consistency == Consistency::Linearizable || self.is_pinned
    }

    pub(crate) fn to_wire(self) -> v1::ReadOptions {
        let (consistency, at) = match self.consistency {
            Consistency::Linearizable => (v1::Consistency::Linearizable, None),
            Consistency::Session => (v1::Consistency::Session, None),
            Consistency::Eventual => (v1::Consistency::Eventual, None),
            Consistency::At(position) => (v1::Consistency::At, Some(position.into())),
        };
        v1::ReadOptions {
            consistency: consistency.into(),
            token: self.token.map(convert::token_bytes).unwrap_or_default(),
            at,
            max_staleness: self.max_staleness.map(convert::duration_message),
        }
    }
}

/// The token of an answer; `None` when the node sent no token.
pub(crate) fn parse_token(bytes: &[u8]) -> Option<SessionToken> {
    SessionToken::from_bytes(bytes).ok()
}
