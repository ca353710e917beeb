//! Exchanges the password for a token, and renews the token.
//!
//! All members accept the same token, so a client has one [`Account`]. It logs in at whichever node a request is for, and needs no
//! primary for that. Each node is first asked a cheap question, and those that answer take turns. Thus a dead node delays no
//! other, and the password is checked once, however many tasks and nodes wait for the token.
//!
//! The endpoints may also lead to servers with another key for tokens: a standby of the archive, or another cluster. Each link
//! therefore keeps the token that it uses, and logs in at its own node if a borrowed token is refused twice.
//!
//! A refused login does not fail a request: the request goes without a token, and the node decides. An application therefore
//! works with credentials that the cluster does not need or know yet. A refusal is remembered for its node only, because that
//! node may be behind the others.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use http::HeaderValue;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};
use understudy_api::v1;
use understudy_api::v1::access_client::AccessClient;
use zeroize::Zeroizing;

use crate::options::Options;
use crate::security::read_password;
use crate::transport::classify::{classify, is_answer};

/// A refused password is not sent to the same node again for this time. It is also the pause between two failed renewals.
const REFUSAL_TIME: Duration = Duration::from_secs(1);
/// After this time, a login does not wait any longer for that at another node.
const TURN_WAIT: Duration = Duration::from_secs(2);
/// The first answer of a node includes the handshakes of its connection.
const ANSWER_TIME_MIN: Duration = Duration::from_secs(1);
/// The time for a login, with the pauses that the node asks for.
const LOGIN_TIME: Duration = Duration::from_secs(10);
/// Keeps the arithmetic with times in range, whatever a node says.
const VALID_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// The value of the header `authorization`; `None` if the token cannot be one.
pub(crate) fn bearer(token: &str) -> Option<HeaderValue> {
    let token = Some(token.trim()).filter(|token| !token.is_empty())?;
    let mut header = HeaderValue::from_str(&Zeroizing::new(format!("Bearer {token}"))).ok()?;
    header.set_sensitive(true);
    Some(header)
}

/// The password of a client, and the newest token that it has bought.
pub(crate) struct Account {
    user: String,
    password: Mutex<Zeroizing<String>>,
    /// Is read again after a refusal, because the password may have been changed.
    file: Option<PathBuf>,
    token: Mutex<Option<Token>>,
    /// Logins that ended before this moment say nothing about the next one.
    forgotten_at: Mutex<Instant>,
    turn: tokio::sync::Mutex<()>,
    attempt_timeout: Duration,
}

#[derive(Clone)]
struct Token {
    header: HeaderValue,
    received_at: Instant,
    renew_at: Instant,
    expires_at: Instant,
}

/// The token of one link.
#[derive(Default)]
struct Held {
    token: Option<Token>,
    /// The node of the link has issued the token.
    is_own: bool,
    /// No token is borrowed until the node of the link has issued one.
    needs_own: bool,
}

impl Held {
    /// Takes the token of the account if that is newer.
    fn borrow_from(&mut self, account: &Account) {
        let is_newer = |newest: &Token| self.token.as_ref().is_none_or(|held| held.received_at < newest.received_at);
        if !self.needs_own
            && let Some(newest) = account.valid_token().filter(is_newer)
        {
            *self = Self { token: Some(newest), ..Self::default() };
        }
    }
}

impl Account {
    pub(crate) fn new(user: String, password: Zeroizing<String>, file: Option<PathBuf>, options: &Options) -> Self {
        let (password, attempt_timeout) = (Mutex::new(password), options.attempt_timeout.max(ANSWER_TIME_MIN));
        let forgotten_at = Mutex::new(Instant::now());
        Self {
            user,
            password,
            file,
            token: Mutex::default(),
            forgotten_at,
            turn: tokio::sync::Mutex::default(),
            attempt_timeout,
        }
    }

    /// Notes that this client has given `user` a new password, which ends the user's tokens.
    pub(crate) fn note_password(&self, user: &str, password: &str) {
        if user == self.user {
            *self.password.lock() = Zeroizing::new(password.to_owned());
            *self.token.lock() = None;
            self.forget_refusals();
        }
    }

    /// Makes the next request without a token log in first, because the cluster may know the password by now.
    pub(crate) fn forget_refusals(&self) {
        *self.forgotten_at.lock() = Instant::now();
    }

    /// Returns whether the file has another password now.
    async fn read_file_again(&self) -> bool {
        let Some(file) = self.file.clone() else { return false };
        // A pipe has nothing more, and an empty file is being written.
        let read = move || file.is_file().then(|| read_password(&file));
        match tokio::task::spawn_blocking(read).await {
            Ok(Some(Ok(password))) if !password.is_empty() => {
                std::mem::replace(&mut *self.password.lock(), password.clone()) != password
            }
            Ok(Some(Err(error))) => {
                tracing::warn!(%error, "cannot read the password file again; using the earlier password");
                false
            }
            Ok(_) | Err(_) => false,
        }
    }

    fn valid_token(&self) -> Option<Token> {
        self.token.lock().clone().filter(|token| Instant::now() < token.expires_at)
    }

    /// Gets a token that is newer than `began`.
    async fn log_in(&self, mut node: AccessClient<Channel>, held: &Mutex<Held>, began: Instant) -> Outcome {
        let is_needed = match within(self.attempt_timeout, node.who_am_i(v1::WhoAmIRequest {})).await {
            Ok(answer) => answer.enabled,
            // A certificate names the user, but a host rule demands the password.
            Err(status) if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) => true,
            Err(status) => return Outcome::of(Err(status), false),
        };
        let _turn = timeout(TURN_WAIT, self.turn.lock()).await;
        if !held.lock().needs_own && self.valid_token().is_some_and(|token| token.received_at > began) {
            held.lock().borrow_from(self);
            return Outcome::of(Ok(()), is_needed);
        }
        let end = Instant::now() + LOGIN_TIME;
        loop {
            let result = self.buy_token(&mut node, held, end.saturating_duration_since(Instant::now())).await;
            let is_wrong = result.as_ref().is_err_and(|status| status.code() == Code::Unauthenticated);
            if is_wrong && self.read_file_again().await {
                continue;
            }

            let pause = result.as_ref().err().map_or(Duration::ZERO, |status| classify(status).retry_after);
            if !is_needed || pause.is_zero() || Instant::now() + pause >= end {
                return Outcome::of(result, is_needed);
            }
            sleep(pause).await;
        }
    }

    async fn buy_token(
        &self,
        node: &mut AccessClient<Channel>,
        held: &Mutex<Held>,
        limit: Duration,
    ) -> Result<(), Status> {
        let request = v1::LoginRequest { user: self.user.clone(), password: self.password.lock().as_str().to_owned() };
        let sent_at = Instant::now();
        let answer = within(limit, node.login(request)).await?;
        let valid_for = answer.valid_for.and_then(|time| Duration::try_from(time).ok());
        let (Some(header), Some(valid_for)) = (bearer(&Zeroizing::new(answer.token)), valid_for) else {
            return Err(Status::internal("the node answered the login without a token"));
        };
        let (valid_for, received_at) = (valid_for.min(VALID_MAX), Instant::now());
        let (renew_at, expires_at) = (sent_at + valid_for * 2 / 3, sent_at + valid_for);
        let token = Some(Token { header, received_at, renew_at, expires_at });
        *held.lock() = Held { token: token.clone(), is_own: true, needs_own: false };
        *self.token.lock() = token;
        Ok(())
    }
}

/// How a login at one node ended.
#[derive(Clone)]
struct Outcome {
    result: Result<(), Status>,
    /// The node has answered, but without a token.
    is_refused: bool,
    ended_at: Instant,
    /// Until then, this outcome is the answer to every further login.
    stands_until: Instant,
}

impl Outcome {
    /// `is_needed` is whether access control is on. It may be turned on at any moment, so other refusals do not stand.
    fn of(result: Result<(), Status>, is_needed: bool) -> Self {
        let refusal = result.as_ref().err().filter(|status| is_answer(status));
        let standing = refusal.filter(|_| is_needed).map(|status| classify(status).retry_after.max(REFUSAL_TIME));
        let (is_refused, ended_at) = (refusal.is_some(), Instant::now());
        Self { result, is_refused, ended_at, stands_until: ended_at + standing.unwrap_or_default() }
    }
}

type Attempt = Shared<BoxFuture<'static, Outcome>>;

/// The logins of an account at one node. At most one is in progress.
pub(crate) struct Login {
    account: Arc<Account>,
    channel: Channel,
    held: Arc<Mutex<Held>>,
    last: Mutex<Option<Attempt>>,
}

impl Login {
    pub(crate) fn new(account: Arc<Account>, channel: Channel) -> Self {
        Self { account, channel, held: Arc::default(), last: Mutex::default() }
    }

    fn valid_token(&self) -> Option<Token> {
        let now = Instant::now();
        let mut held = self.held.lock();
        if held.token.as_ref().is_none_or(|token| now >= token.renew_at) {
            held.borrow_from(&self.account);
        }
        held.token.clone().filter(|token| now < token.expires_at)
    }

    /// The token that needs no wait for a login, if there is one.
    pub(crate) fn present_token(&self) -> Option<HeaderValue> {
        let token = self.valid_token()?;
        if Instant::now() >= token.renew_at {
            // The renewal runs in the background.
            drop(self.attempt(|last| last.result.is_err() && last.ended_at.elapsed() < REFUSAL_TIME));
        }
        Some(token.header)
    }

    /// The token for a request; `None` if the node gives none. Fails if the node does not answer.
    pub(crate) async fn token(&self) -> Result<Option<HeaderValue>, Status> {
        if let Some(token) = self.present_token() {
            return Ok(Some(token));
        }
        // After a refusal, only a request that the node refuses leads to another login.
        match self.attempt(|last| last.is_refused).await {
            Outcome { result: Err(status), is_refused: false, .. } => Err(status),
            Outcome { .. } => Ok(self.valid_token().map(|token| token.header)),
        }
    }

    /// Another token, after the node has refused a request with `refused`. Fails with the reason why there is none.
    pub(crate) async fn replace(&self, refused: Option<HeaderValue>) -> Result<Option<HeaderValue>, Status> {
        let present = || self.valid_token().map(|token| token.header);
        if present() == refused {
            self.held.lock().borrow_from(&self.account);
        }
        if present().is_none_or(|token| Some(token) == refused) {
            self.attempt(|last| Instant::now() < last.stands_until).await.result?;
        }
        Ok(present())
    }

    /// A token that this node has issued, after it has refused the result of [`Self::replace`], too.
    pub(crate) async fn own_token(&self) -> Result<Option<HeaderValue>, Status> {
        loop {
            {
                let mut held = self.held.lock();
                if held.is_own {
                    return Ok(held.token.clone().map(|token| token.header));
                }
                held.needs_own = true;
            }
            // A login that is in progress may still borrow a token.
            self.attempt(|last| Instant::now() < last.stands_until).await.result?;
        }
    }

    /// The login that is in progress, or the last one if it `stands`, or else a new one.
    fn attempt(&self, stands: impl Fn(&Outcome) -> bool) -> Attempt {
        let forgotten_at = *self.account.forgotten_at.lock();
        let stands = |last: &Outcome| last.ended_at >= forgotten_at && stands(last);
        let mut last = self.last.lock();
        if let Some(attempt) = last.as_ref().filter(|attempt| attempt.peek().is_none_or(stands)) {
            return attempt.clone();
        }
        let (account, node, began) =
            (Arc::clone(&self.account), AccessClient::new(self.channel.clone()), Instant::now());
        let held = Arc::clone(&self.held);
        let attempt = async move { account.log_in(node, &held, began).await }.boxed().shared();
        // The login goes on when the request that needed it gives up.
        tokio::spawn(attempt.clone());
        last.insert(attempt).clone()
    }
}

async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, Status> {
    let late = |_| Status::deadline_exceeded(format!("no answer within {limit:.0?}"));
    timeout(limit, call).await.map_err(late)?.map(tonic::Response::into_inner)
}
