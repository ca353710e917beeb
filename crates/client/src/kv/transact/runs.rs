//! Commits the runs of one transaction, and decides after a conflict whether and when the next one begins.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use understudy_api::error::{Reason, RpcError};
use understudy_types::{Position, SessionToken};

use super::run::{Run, out_of_time};
use super::{TransactOptions, Transacted, Transaction};
use crate::error::{ClientError, Error, ErrorKind};
use crate::kv::contention::Place;
use crate::kv::session::Session;
use crate::kv::txn::{StepResult, Txn, TxnOutcome};
use crate::transport::resend::{RESEND_TIME, SentAt};

/// With [`TransactOptions::total_time`], a run or a commit that begins just before the end gets this long, so that it ends with a
/// definite answer.
const LATE_TIME: Duration = Duration::from_secs(1);

/// A transaction that its caller drives, as a binding for another language must:
///
/// ```no_run
/// # use understudy_client::{Error, Session, TransactOptions};
/// # async fn example(session: Session) -> Result<(), Error> {
/// let mut runs = session.runs(TransactOptions::new());
/// let done = loop {
///     let mut run = runs.begin();
///     run.get("todo/7".into()).await?;
///     if let Some(done) = runs.commit(run).await? {
///         break done;
///     }
/// };
/// # Ok(())
/// # }
/// ```
pub struct Runs {
    session: Session,
    options: TransactOptions,
    began: Instant,
    run_began: Instant,
    count: u32,
    /// What the next run gets of [`TransactOptions::total_time`].
    time_left: Option<Duration>,
    place: Option<Place>,
}

impl Session {
    /// Later reads of the session see the transaction.
    pub fn runs(&self, options: TransactOptions) -> Runs {
        let began = Instant::now();
        let time_left = options.deadline.filter(|_| options.is_total);
        Runs { session: self.clone(), options, began, run_began: began, count: 0, time_left, place: None }
    }
}

impl Runs {
    pub fn begin(&mut self) -> Run {
        self.run_began = Instant::now();
        self.count = self.count.saturating_add(1);
        Run::new(self.session.client().clone(), self.options.token, self.time_left)
    }

    /// Commits the writes of `run`. After a conflict it pauses and returns `None`, and the caller begins another run.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] when there are conflicts until the deadline, and [`Reason::PreconditionFailed`] when a required compare
    /// does not hold. Otherwise as [`Session::send`].
    pub async fn commit(&mut self, run: Run) -> Result<Option<Transacted<()>>, Error> {
        let (position, token, time_left) = (run.position, run.token, run.time_left);
        let Some(txn) = run.into_commit() else { return Ok(Some(self.done(position.unwrap_or_default(), token))) };

        let commit_began = Instant::now();
        let outcome = self.send(txn, time_left).await?;
        if outcome.succeeded {
            return Ok(Some(self.done(outcome.position, outcome.token)));
        }
        if matches!(outcome.results[..], [StepResult::Txn { succeeded: false, .. }]) {
            let message = "not written: a compare that the transaction requires does not hold";
            let summary = ClientError::aborted(Reason::PreconditionFailed, "", message.to_owned());
            return Err(Error::new(
                ErrorKind::Refused,
                summary,
                Some(RpcError::new(Reason::PreconditionFailed, message)),
            ));
        }

        self.pause().await?;
        self.time_left = time_left.map(|time| time.saturating_sub(commit_began.elapsed()).max(LATE_TIME));
        Ok(None)
    }

    fn done(&self, position: Position, token: Option<SessionToken>) -> Transacted<()> {
        self.session.note(token);
        Transacted { value: (), position, token, runs: self.count }
    }

    async fn send(&self, mut txn: Txn, time_left: Option<Duration>) -> Result<TxnOutcome, Error> {
        if time_left.is_some_and(|time| time.is_zero()) {
            return Err(out_of_time());
        }
        txn.delivery.level = self.options.level;
        txn.delivery.deadline = time_left.map(|time| time.max(LATE_TIME)).or(self.options.deadline);

        let request_id = txn.id();
        let sent_at = SentAt::now();
        let mut answer = self.session.send(txn.into_write()?).await;
        if let Some(time) = self.options.resolve_for
            && let Some(in_doubt) = answer.as_ref().err().and_then(Error::in_doubt).cloned()
            && !sent_at.is_too_old()
        {
            answer = self.session.with_deadline(time.min(RESEND_TIME)).resolve(&in_doubt, Duration::MAX).await;
        }
        Ok(TxnOutcome::from_wire(answer?, request_id))
    }

    /// Fails if the pause after a conflict would last beyond the deadline.
    async fn pause(&mut self) -> Result<(), Error> {
        let client = self.session.client();
        let pause = self.place.get_or_insert_with(|| client.contention().join()).pause(self.run_began.elapsed());
        if self.began.elapsed() + pause >= self.options.deadline.unwrap_or(client.options().deadline) {
            let why = format!("others changed what the transaction read, in {} runs", self.count);
            let summary = ClientError::conflict(format!("not written: {why}; read less, or allow more time"));
            return Err(Error::new(ErrorKind::Conflict, summary, None));
        }
        sleep(pause).await;
        Ok(())
    }

    /// Runs `body` until it commits.
    pub(crate) async fn drive<T, E: From<ClientError>>(
        mut self,
        body: impl AsyncFnOnce(&mut Transaction) -> Result<T, E> + Clone,
    ) -> Result<Transacted<T>, E> {
        loop {
            let mut transaction = Transaction(self.begin());
            let value = body.clone()(&mut transaction).await?;
            if let Some(done) = self.commit(transaction.0).await.map_err(ClientError::from)? {
                return Ok(Transacted { value, position: done.position, token: done.token, runs: done.runs });
            }
        }
    }
}
