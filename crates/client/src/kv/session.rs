//! Sessions: reads that never return an older state than the session has already read or written.
//!
//! Every answer contains a token. The session keeps the highest one and sends it with the next read, and the node that
//! answers waits until it has reached that position. Tokens of different timelines are kept separately until a read has
//! shown that the older position lies on the newer timeline. A commit at level `off` that was lost in a failover is
//! therefore reported by the next read, even if the session has made another commit in between.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use understudy_api::error::Reason;
use understudy_api::v1;
use understudy_types::{SessionToken, TimelineId};

use crate::client::{Client, Read};
use crate::error::{ClientError, Error, misuse};
use crate::kv::commit::{Commit, CommitOutcome};
use crate::kv::keys::{Item, KeyInfo, Keys};
use crate::kv::read::{Consistency, ReadOptions, ReadPreference, parse_token};
use crate::kv::scan::{Scan, ScanStream};
use crate::kv::transact::{TransactOptions, Transaction};
use crate::kv::txn::{Counted, ManyValues, Txn, TxnOutcome};
use crate::kv::write::{InDoubt, Write};

/// The number of timelines for which tokens are kept. A session that only writes, through more failovers than this,
/// forgets the oldest token.
const TIMELINES_MAX: usize = 64;

/// Reads in a session never return an older state than earlier calls have seen or written. Clones belong to the same
/// session.
///
/// ```no_run
/// # use understudy_client::{Client, ClientError};
/// # async fn example(client: Client) -> Result<(), ClientError> {
/// let session = client.session();
/// session.put("greeting", "hello").await?;
/// // A standby may answer this read, and it returns the new value, too.
/// assert_eq!(session.get("greeting").await?.found.expect("just written").value, "hello");
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Session {
    client: Client,
    preference: ReadPreference,
    resets_itself: bool,
    tokens: Arc<Mutex<Tokens>>,
}

/// The highest token of each timeline.
#[derive(Debug, Default)]
struct Tokens {
    by_timeline: BTreeMap<TimelineId, SessionToken>,
}

impl Tokens {
    fn add(&mut self, token: SessionToken) {
        let kept = self.by_timeline.entry(token.position.timeline).or_insert(token);
        if kept.position < token.position {
            *kept = token;
        }
        if self.by_timeline.len() > TIMELINES_MAX {
            self.by_timeline.pop_first();
        }
    }

    /// Records the answer to a read with token `asked`. The answer proves that the node had reached the position of
    /// `asked`, so that token is no longer needed.
    fn on_answer(&mut self, asked: Option<SessionToken>, answer: Option<SessionToken>) {
        let Some(answer) = answer else { return };
        if let Some(asked) = asked {
            let timeline = asked.position.timeline;
            if self.by_timeline.get(&timeline).is_some_and(|kept| kept.position <= asked.position) {
                self.by_timeline.remove(&timeline);
            }
        }
        self.add(answer);
    }

    fn oldest(&self) -> Option<SessionToken> {
        self.by_timeline.values().next().copied()
    }
}

impl Session {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, preference: ReadPreference::default(), resets_itself: false, tokens: Arc::default() }
    }

    /// Continues a session from its token, for example in another process.
    #[must_use]
    pub fn resume(self, token: SessionToken) -> Self {
        self.tokens.lock().add(token);
        self
    }

    /// Determines which nodes answer the reads.
    #[must_use]
    pub fn preference(mut self, preference: ReadPreference) -> Self {
        self.preference = preference;
        self
    }

    /// A read that reports a lost position, or a token of another cluster, does so once. No [`Session::reset`] is needed.
    #[must_use]
    pub fn automatic_reset(self) -> Self {
        Self { resets_itself: true, ..self }
    }

    /// The same session with another [`crate::Options::deadline`].
    #[must_use]
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        Self { client: self.client.with_deadline(deadline), ..self.clone() }
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The token of the latest position that the session has read or written; `None` before its first call. After a
    /// commit on a new timeline it is the token of that commit.
    pub fn token(&self) -> Option<SessionToken> {
        self.tokens.lock().by_timeline.values().next_back().copied()
    }

    /// Starts the session anew, which is necessary after [`ClientError::Abandoned`], and if the next cluster refuses its token after a move.
    pub fn reset(&self) {
        self.tokens.lock().by_timeline.clear();
    }

    /// Reads one key. The read sees at least what the session has already read or written.
    ///
    /// # Errors
    /// As [`Client::get`], and [`ClientError::Abandoned`] when a failover lost a commit of the session.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Read, ClientError> {
        Ok(self.get_with_info(key).await?.0)
    }

    /// Like [`Session::get`]; see [`Client::read_with_info`].
    pub async fn get_with_info(&self, key: impl Into<Bytes>) -> Result<(Read, Option<KeyInfo>), ClientError> {
        Ok(self.get_with(key.into(), self.read_options()).await?)
    }

    /// As [`Client::get_many`]. The read sees at least what the session has already read or written.
    pub async fn get_many(&self, keys: impl IntoIterator<Item: Into<Bytes>>) -> Result<ManyValues, ClientError> {
        Ok(self.get_many_with(keys.into_iter().map(Into::into).collect(), self.read_options()).await?)
    }

    /// Reads a range of keys. The read sees at least what the session has already read or written.
    pub async fn scan(&self, scan: Scan) -> Result<ScanStream, ClientError> {
        Ok(self.scan_with(scan, self.read_options()).await?)
    }

    /// Counts keys. The read sees at least what the session has already read or written.
    pub async fn count(&self, keys: impl Into<Keys>) -> Result<Counted, ClientError> {
        Ok(self.count_with(keys.into(), self.read_options()).await?)
    }

    /// Reads one key as `options` say. [`ReadOptions::session`] without a token stands for the tokens of this session. Later
    /// reads of the session see at least as much, whatever the options are.
    pub async fn get_with(&self, key: Bytes, options: ReadOptions) -> Result<(Read, Option<KeyInfo>), Error> {
        self.read(options, |options| self.client.read_key(key.clone(), options), |(read, _)| read.token).await
    }

    /// Like [`Session::get_with`], with all that is known about the key in one value.
    pub async fn get_item_with(&self, key: Bytes, options: ReadOptions) -> Result<Option<Item>, Error> {
        let (read, info) = self.get_with(key.clone(), options).await?;
        Ok(read.found.map(|found| Item { key, value: found.value, version: found.version, info }))
    }

    /// See [`Session::get_with`].
    pub async fn get_many_with(&self, keys: Vec<Bytes>, options: ReadOptions) -> Result<ManyValues, Error> {
        self.read(options, |options| self.client.read_keys(keys.clone(), options), |read| read.token).await
    }

    /// See [`Session::get_with`]. The read options of `scan` have no effect.
    pub async fn scan_with(&self, scan: Scan, options: ReadOptions) -> Result<ScanStream, Error> {
        self.read(options, |options| self.client.open_scan(scan.clone().read(options)), ScanStream::token).await
    }

    /// See [`Session::get_with`].
    pub async fn count_with(&self, keys: Keys, options: ReadOptions) -> Result<Counted, Error> {
        self.read(options, |options| self.client.count_keys(keys.clone(), options), |counted| counted.token).await
    }

    fn read_options(&self) -> ReadOptions {
        ReadOptions::session(None).preference(self.preference)
    }

    /// Repeats a read of the session until its answer has reached every token. Any other read is made once.
    async fn read<T, F: Future<Output = Result<T, Error>>>(
        &self,
        options: ReadOptions,
        read: impl Fn(ReadOptions) -> F,
        token_of: fn(&T) -> Option<SessionToken>,
    ) -> Result<T, Error> {
        let has_own_tokens = options.consistency == Consistency::Session && options.token.is_none();
        let goal = self.token().filter(|_| has_own_tokens);
        loop {
            let asked = if has_own_tokens { self.tokens.lock().oldest() } else { None };
            let options = ReadOptions { token: options.token.or(asked), ..options };
            let answer = read(options).await.inspect_err(|error| self.forget_if_lost(asked, error))?;
            self.tokens.lock().on_answer(asked, token_of(&answer));
            if covers(asked, token_of(&answer), goal) {
                return Ok(answer);
            }
        }
    }

    /// See [`Session::automatic_reset`]. Tokens of later timelines survive the loss of `asked`.
    fn forget_if_lost(&self, asked: Option<SessionToken>, error: &Error) {
        let Some(asked) = asked.filter(|_| self.resets_itself) else { return };
        let tokens = &mut self.tokens.lock().by_timeline;
        if error.reason() == Some(Reason::PositionAbandoned) {
            tokens.retain(|_, kept| kept.position.timeline != asked.position.timeline);
        } else if error.reason() == Some(Reason::WrongCluster) {
            tokens.retain(|_, kept| kept.system_id != asked.system_id);
        }
    }

    pub(crate) fn note(&self, token: Option<SessionToken>) {
        if let Some(token) = token {
            self.tokens.lock().add(token);
        }
    }

    /// Makes a write as [`Client::commit`] does. The answer has the form of that of a transaction, whatever the write is.
    pub async fn send(&self, write: Write) -> Result<v1::TxnResponse, Error> {
        self.client.send(write).await.inspect(|response| self.note(parse_token(&response.token)))
    }

    /// Sends a write again under its request id, so that it has taken effect once if this call succeeds.
    ///
    /// # Errors
    /// [`crate::ErrorKind::Usage`] if the write is older than `age_max`. The call may repeat it for five minutes, so keep `age_max`
    /// that much below the cluster's `request_id_retention`.
    pub async fn resolve(&self, in_doubt: &InDoubt, age_max: Duration) -> Result<v1::TxnResponse, Error> {
        let age = in_doubt.sent_at.elapsed().unwrap_or_default();
        if age > age_max {
            let problem = format!("the request is {} s old, so its id may be forgotten", age.as_secs());
            return Err(misuse(format!("{problem}; read the keys, or allow a greater age")).into());
        }
        self.send(in_doubt.write.repeated()).await.map_err(|error| error.with_doubt(|| in_doubt.clone()))
    }

    /// As [`Client::commit`]. Later reads of the session see the commit, whatever its level.
    pub async fn commit(&self, commit: Commit) -> Result<CommitOutcome, ClientError> {
        self.client.commit(commit).await.inspect(|outcome| self.note(outcome.token))
    }

    /// As [`Client::txn`]. Later reads of the session see the transaction. One that cannot write is a read of the
    /// session, whatever its own read options are.
    pub async fn txn(&self, txn: Txn) -> Result<TxnOutcome, ClientError> {
        match txn.can_write() {
            true => self.client.txn(txn).await.inspect(|outcome| self.note(outcome.token)),
            false => {
                let read = |options| self.client.run_txn(txn.clone().read(options));
                Ok(self.read(self.read_options(), read, |outcome| outcome.token).await?)
            }
        }
    }

    /// As [`Client::transact`]. The transaction sees the commits of the session, and later reads see the transaction.
    pub async fn transact<T, E: From<ClientError>>(
        &self,
        body: impl AsyncFnOnce(&mut Transaction) -> Result<T, E> + Clone,
    ) -> Result<T, E> {
        Ok(self.runs(TransactOptions::seeing(self.token())).drive(body).await?.value)
    }

    /// As [`Client::put`].
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<CommitOutcome, ClientError> {
        self.commit(Commit::new().put(key, value)).await
    }

    /// As [`Client::delete`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<CommitOutcome, ClientError> {
        self.commit(Commit::new().delete(key)).await
    }
}

/// Whether a read with token `asked` and answer `answer` has reached the position of `goal`. An answer on a later
/// timeline is not enough: only a node can tell whether `goal` lies on that timeline.
fn covers(asked: Option<SessionToken>, answer: Option<SessionToken>, goal: Option<SessionToken>) -> bool {
    let (Some(goal), Some(answer)) = (goal, answer) else { return true };
    let reaches = |token: SessionToken| {
        token.position.timeline == goal.position.timeline && token.position.lsn >= goal.position.lsn
    };
    asked.is_none_or(|asked| reaches(asked) || asked.position.timeline > goal.position.timeline) || reaches(answer)
}

#[cfg(test)]
mod tests {
    use understudy_types::{Lsn, Position, SystemId};

    use super::*;

    fn token(timeline: u32, lsn: u64) -> SessionToken {
        SessionToken::new(SystemId::new(5), Position::new(TimelineId::new(timeline), Lsn::new(lsn)))
    }

    #[test]
    fn the_highest_token_of_a_timeline_is_kept() {
        let mut tokens = Tokens::default();
        for lsn in [5, 9, 7] {
            tokens.add(token(1, lsn));
        }
        assert_eq!(tokens.oldest(), Some(token(1, 9)));
        tokens.on_answer(Some(token(1, 9)), Some(token(1, 12)));
        assert_eq!(tokens.oldest(), Some(token(1, 12)));
    }

    #[test]
    fn a_commit_on_a_new_timeline_does_not_hide_one_that_may_be_lost() {
        let mut tokens = Tokens::default();
        tokens.add(token(1, 9));
        tokens.add(token(2, 7));
        assert_eq!(tokens.oldest(), Some(token(1, 9)), "the next read sends the older token first");
        tokens.on_answer(Some(token(1, 9)), Some(token(2, 6)));
        assert_eq!(tokens.oldest(), Some(token(2, 7)));
        assert_eq!(tokens.by_timeline.len(), 1);
    }

    #[test]
    fn an_answer_on_a_later_timeline_alone_does_not_cover_the_goal() {
        let covers = |asked, answer, goal| covers(Some(asked), Some(answer), Some(goal));
        assert!(covers(token(1, 9), token(2, 6), token(1, 9)), "the read was sent with this token");
        assert!(!covers(token(1, 9), token(2, 6), token(2, 7)));
        assert!(covers(token(1, 9), token(2, 7), token(2, 7)));
        assert!(!covers(token(1, 9), token(3, 5), token(2, 7)), "timeline 3 may have left timeline 2 before 7");
    }

    #[test]
    fn the_token_of_a_concurrent_commit_is_kept() {
        let mut tokens = Tokens::default();
        tokens.add(token(1, 9));
        let asked = tokens.oldest();
        tokens.add(token(1, 20));
        tokens.on_answer(asked, Some(token(1, 12)));
        assert_eq!(tokens.oldest(), Some(token(1, 20)));
    }

    #[test]
    fn the_number_of_tokens_is_bounded() {
        let mut tokens = Tokens::default();
        for timeline in 1..=10_000 {
            tokens.add(token(timeline, 9));
            assert!(tokens.by_timeline.len() <= TIMELINES_MAX);
        }
    }
}
