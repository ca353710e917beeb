//! Whoever can write to the data directory of a node can become an admin again: `understudy access regain`.
//!
//! ```text
//! regain     the request: a random id, the user, a password hash and a host rule; the server removes it
//! regained   what became of the request with that id
//! ```
//!
//! A request takes effect at most once, even if its file stays or returns. Before the server proposes it, `regained` records the
//! revision of the users against which it does so, and Raft accepts only one change of a revision.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{FlockOperation, Mode, OFlags, flock};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use understudy_backup::private;
use understudy_raft::ProposeError;
use understudy_rules::access::{Access, Change, ChangeError, HostRule, Name, Secret};
use understudy_rules::state::command::{Command, Outcome, Rejection};
use understudy_types::data_dir::{LOCK, REGAIN, REGAINED, State};
use understudy_types::{WatchExt, run_blocking};
use understudy_wal::files::RealFiles;
use understudy_wal::{placement, small_file};

use super::new_token_key;
use crate::audit;
use crate::directory::identity::random_u64;
use crate::directory::moves::Note;
use crate::node::NodeHandles;

const AUTHOR: &str = "the owner of a data directory";
/// How often the server looks for a request, and repeats a proposal.
const INTERVAL: Duration = Duration::from_secs(1);
const FILE_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Request {
    id: u64,
    name: Name,
    password: Secret,
    rule: HostRule,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    id: u64,
    stage: Stage,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Stage {
    Proposed { revision: u64 },
    Ended(Result<(), String>),
}

#[derive(Debug, thiserror::Error)]
pub enum RegainError {
    #[error("{0}")]
    Invalid(String),
    #[error("{} is not the data directory of a server or of a restore; check --data-dir", .0.display())]
    NoData(PathBuf),
    #[error("cannot use {}: {source}; run the command as the user of the server, or as root", path.display())]
    Io { path: PathBuf, source: io::Error },
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> RegainError {
    let path = path.to_owned();
    move |source| RegainError::Io { path, source }
}

/// Root reads what the user of the server can replace, so links are not followed and a pipe does not block.
fn open(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, Mode::empty())?.into())
}

fn read<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let mut text = Vec::new();
    match open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?.take(FILE_BYTES_MAX).read_to_end(&mut text)?,
    };
    small_file::decode(&text).map(Some)
}

/// The side of the command. All methods block on IO.
#[derive(Debug)]
pub struct Regain {
    dir: PathBuf,
    /// The user and group of the server.
    owner: (u32, u32),
    id: u64,
    name: Name,
    rule: HostRule,
}

impl Regain {
    /// Checks the arguments, and writes nothing. The user will be able to log in from `addresses`.
    pub fn new(dir: &Path, user: &str, addresses: &str) -> Result<Self, RegainError> {
        let name = user.parse::<Name>().map_err(|error| RegainError::Invalid(error.to_string()))?;
        let rule: HostRule = format!("host {name} {addresses} password").parse().map_err(|_| {
            RegainError::Invalid(
                "--address is not an address; give all, an IP address, or a range such as 10.0.0.0/8".to_owned(),
            )
        })?;
        if !rule.to_string().starts_with(&format!("host {name} ")) {
            return Err(RegainError::Invalid(format!("in host rules, {name} stands for a role; choose another user")));
        }
        let lock = match fs::symlink_metadata(dir.join(LOCK)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            found => Some(found.map_err(failed(dir))?),
        };
        let state = placement::list(dir).map_err(failed(dir))?.state();
        if matches!(state, State::Empty | State::Vacated | State::Foreign | State::IdentityLost) {
            return Err(RegainError::NoData(dir.to_owned()));
        }
        // The root of a volume may belong to another user than the server.
        let owned = lock.map_or_else(|| fs::metadata(dir), Ok).map_err(failed(dir))?;
        let id = random_u64().map_err(|error| RegainError::Invalid(error.to_string()))?;
        Ok(Self { dir: dir.to_owned(), owner: (owned.uid(), owned.gid()), id, name, rule })
    }

    /// The host rule that becomes the first one.
    pub fn rule(&self) -> String {
        self.rule.to_string()
    }

    /// Deleting this file withdraws a request that no server has begun.
    pub fn path(&self) -> PathBuf {
        self.dir.join(REGAIN)
    }

    /// Leaves the request for the server, in the place of an earlier one. `password` is a hash.
    pub fn submit(&self, password: Secret) -> Result<(), RegainError> {
        let request = Request { id: self.id, name: self.name.clone(), password, rule: self.rule.clone() };
        let text = small_file::encode(&request);
        private::replace(&self.path(), &text, Some(self.owner)).map_err(failed(&self.path()))
    }

    pub fn is_server_running(&self) -> bool {
        let is_held = |lock| flock(lock, FlockOperation::NonBlockingLockShared) == Err(rustix::io::Errno::WOULDBLOCK);
        open(&self.dir.join(LOCK)).is_ok_and(is_held)
    }

    /// `None` until the server has carried out the request or refused it.
    pub fn outcome(&self) -> Option<Result<(), String>> {
        match stage_of(&self.dir, self.id)? {
            Stage::Proposed { .. } => None,
            Stage::Ended(outcome) => Some(outcome),
        }
    }
}

fn stage_of(dir: &Path, id: u64) -> Option<Stage> {
    let record: Record = read(&dir.join(REGAINED)).ok()??;
    (record.id == id).then_some(record.stage)
}

fn record(dir: &Path, id: u64, stage: Stage) -> io::Result<()> {
    private::replace(&dir.join(REGAINED), &small_file::encode(&Record { id, stage }), None)
}

/// The side of the server.
#[derive(Debug, Clone)]
pub(crate) struct Inbox {
    dir: PathBuf,
    /// The last problem in the log.
    reported: Option<String>,
}

impl Inbox {
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), reported: None }
    }

    fn report(&mut self, problem: String) {
        if self.reported.as_ref() != Some(&problem) {
            tracing::warn!(problem, file = %self.dir.join(REGAIN).display(), "cannot carry out a request to regain access yet");
            self.reported = Some(problem);
        }
    }

    /// The request that waits, and the revision against which it may have been proposed already.
    pub async fn take(&mut self) -> Option<(Request, Option<u64>)> {
        let dir = self.dir.clone();
        let found = run_blocking(move || {
            let Some(request) = read::<Request>(&dir.join(REGAIN))? else { return Ok(None) };
            match stage_of(&dir, request.id) {
                None => Ok(Some((request, None))),
                Some(Stage::Proposed { revision }) => Ok(Some((request, Some(revision)))),
                Some(Stage::Ended(_)) => Note::Regain.remove(&RealFiles, &dir).map(|()| None).map_err(io::Error::other),
            }
        });
        found.await.map_err(|error: io::Error| self.report(error.to_string())).ok()?
    }

    /// Returns false if the stage is not durable.
    async fn note(&mut self, request: &Request, stage: Stage) -> bool {
        let (dir, id) = (self.dir.clone(), request.id);
        run_blocking(move || record(&dir, id, stage)).await.map_err(|error| self.report(error.to_string())).is_ok()
    }

    pub async fn end(&mut self, request: &Request, outcome: Result<(), String>) {
        let (user, rule, why) = (request.name.as_str(), request.rule.to_string(), outcome.as_ref().err());
        let word = if outcome.is_ok() { "done" } else { "failed" };
        tracing::info!(target: audit::TARGET, user, rule, outcome = word, why, "access regained through the data directory");
        if self.note(request, Stage::Ended(outcome)).await {
            // This removes the file, unless a newer request has replaced it.
            self.take().await;
        }
    }
}

impl Request {
    pub fn change(&self) -> Change {
        Change::Regain { name: self.name.clone(), password: self.password.clone(), rule: self.rule.clone() }
    }

    /// Refuses the name of a removed user. Any other name lets the operator in as well.
    pub(crate) fn check_name(&self, node: &NodeHandles, access: &Access) -> Result<(), String> {
        access.check_new_names(&self.change(), node.accepts_certificates()).map_err(|error| error.to_string())
    }
}

/// Carries out the requests in the directory of a member, until the node stops.
pub(crate) async fn serve(node: Arc<NodeHandles>) {
    let serving = async {
        let mut inbox = Inbox::new(&node.config.data_dir);
        // A request and a revision against which it was certainly not applied.
        let mut unapplied = None;
        loop {
            if let Some((request, proposed)) = inbox.take().await {
                let doubtful = proposed.filter(|revision| unapplied != Some((request.id, *revision)));
                unapplied = attempt(&node, &mut inbox, &request, doubtful).await.map(|revision| (request.id, revision));
            }
            tokio::time::sleep(INTERVAL).await;
        }
    };
    node.stop_serving.run_until_cancelled(serving).await;
}

/// `doubtful` is the revision of an earlier proposal with an unknown outcome. Returns the revision of this proposal if it is certain
/// that the request has not been applied.
async fn attempt(node: &NodeHandles, inbox: &mut Inbox, request: &Request, doubtful: Option<u64>) -> Option<u64> {
    let access = node.view.with(|view| Arc::clone(&view.cluster.access));
    if doubtful.is_some_and(|revision| revision < access.revision) {
        // Each hash has its own salt.
        let hash = access.users.get(&request.name).and_then(|user| Some(&user.password.as_ref()?.hash));
        let why = "the users were changed at the same time; run the command again";
        inbox.end(request, if hash == Some(&request.password) { Ok(()) } else { Err(why.to_owned()) }).await;
        return None;
    }
    if let Err(why) = request.check_name(node, &access) {
        inbox.end(request, Err(why)).await;
        return None;
    }
    let revision = doubtful.unwrap_or(access.revision);
    if !inbox.note(request, Stage::Proposed { revision }).await {
        return None;
    }
    let certain = doubtful.is_none().then_some(revision);
    let Ok(token_key) = new_token_key() else { return certain };
    let command = Command::ChangeAccess { revision, change: request.change(), author: AUTHOR.to_owned(), token_key };
    match node.control.propose(command).await {
        Ok(Outcome::Applied { .. }) => {
            // The command ends when the user can log in here. Otherwise the next attempt finds the hash.
            let mut views = node.view.subscribe();
            let in_force = async { views.wait_for(|view| view.cluster.access.revision > revision).await.is_ok() };
            if tokio::time::timeout(INTERVAL, in_force).await == Ok(true) {
                inbox.end(request, Ok(())).await;
            }
            None
        }
        Ok(Outcome::Rejected { reason: Rejection::Access(ChangeError::Stale) }) => certain,
        Ok(Outcome::Rejected { reason }) => {
            inbox.end(request, Err(reason.to_string())).await;
            None
        }
        Err(error) => {
            inbox.report(error.to_string());
            certain.filter(|_| !matches!(error, ProposeError::Unknown { .. }))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data_dir() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("identity"), "").unwrap();
        dir
    }

    fn submit(dir: &Path, user: &str) -> Regain {
        let regain = Regain::new(dir, user, "127.0.0.0/8").unwrap();
        regain.submit(Secret::new("a hash".to_owned())).unwrap();
        regain
    }

    #[tokio::test]
    async fn a_request_that_returns_is_not_carried_out_again() {
        let dir = data_dir();
        let (regain, mut inbox) = (submit(dir.path(), "ann"), Inbox::new(dir.path()));
        assert_eq!(fs::metadata(regain.path()).unwrap().mode() & 0o777, 0o600);
        let copy = fs::read(regain.path()).unwrap();
        let (request, proposed) = inbox.take().await.unwrap();
        assert_eq!((request.rule.to_string().as_str(), proposed), ("host ann 127.0.0.0/8 password", None));

        // After a crash, only the same revision is tried.
        assert!(inbox.note(&request, Stage::Proposed { revision: 7 }).await);
        assert_eq!(Inbox::new(dir.path()).take().await, Some((request.clone(), Some(7))));
        assert_eq!(regain.outcome(), None);

        inbox.end(&request, Ok(())).await;
        assert_eq!((regain.outcome(), regain.path().exists()), (Some(Ok(())), false));
        fs::write(regain.path(), copy).unwrap();
        assert_eq!((inbox.take().await, regain.path().exists()), (None, false));
    }

    #[tokio::test]
    async fn the_end_of_a_request_leaves_a_newer_one_alone() {
        let dir = data_dir();
        let mut inbox = Inbox::new(dir.path());
        submit(dir.path(), "ann");
        let (first, _) = inbox.take().await.unwrap();
        let second = submit(dir.path(), "bob");
        inbox.end(&first, Ok(())).await;
        assert_eq!(second.outcome(), None);
        assert_eq!(inbox.take().await.unwrap().0.name.as_str(), "bob");
    }

    #[test]
    fn bad_arguments_are_refused() {
        let (dir, empty) = (data_dir(), tempfile::tempdir().unwrap());
        for (dir, user, addresses, expected) in [
            (&empty, "ann", "::1", "not the data directory"),
            (&dir, "ann,all", "::1", "not a name"),
            (&dir, "replication", "::1", "stands for a role"),
            (&dir, "ann", "localhost", "not an address"),
        ] {
            let error = Regain::new(dir.path(), user, addresses).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
