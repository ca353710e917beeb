//! Grants the memory of answers.
//!
//! **An answer waits only for answers of its own class.** The classes are the small and the large ones of each [`Kind`], and each has
//! a [`Ledger`] with a limit of its own. So a large answer never delays a small one, and paused scans delay only other scans.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use understudy_api::error::{Reason, RpcError};
use understudy_rules::resources::memory::answer_classes;

use super::SMALL_BYTES_MAX;
use super::ledger::{Address, Connection, Ledger, Tier};

/// The memory for pages has room for those of so many paused scans.
const PAUSED_SCANS: usize = 256;
/// The pages that a standby fetches for its clients are smaller.
const LARGE_PAGE_BYTES_MIN: usize = 512 << 10;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The client waits for it.
    Answer,
    /// A part of a longer scan. The client may pause for an hour before it takes the page.
    Page,
}

#[derive(Clone, Copy)]
enum Class {
    Small,
    Large,
    Page,
    /// Has one large value.
    LargePage,
}

pub struct AnswerPool {
    /// By [`Class`].
    classes: [Mutex<Ledger>; 4],
    page_bytes: usize,
}

impl AnswerPool {
    /// `bytes_max` is the limit of large answers, from which those of the other classes follow.
    pub fn new(bytes_max: usize) -> Arc<Self> {
        let limits = answer_classes(bytes_max);
        let classes = limits.map(|bytes_max| Mutex::new(Ledger::new(bytes_max)));
        Arc::new(Self { classes, page_bytes: limits[Class::Page as usize] / PAUSED_SCANS })
    }

    /// Accounts with the same `address` share the limit of one connection.
    pub fn account(self: &Arc<Self>, address: Option<SocketAddr>, connection: Option<Arc<dyn Connection>>) -> Account {
        Account { pool: Arc::clone(self), address, connection }
    }

    pub fn held_bytes(&self) -> usize {
        self.classes.iter().map(|state| state.lock().bytes()).sum()
    }

    fn class_of(&self, kind: Kind, bytes: usize) -> Class {
        match kind {
            Kind::Answer if bytes <= SMALL_BYTES_MAX => Class::Small,
            Kind::Answer => Class::Large,
            // Beside its keys and values, a page needs up to as much for its entries.
            Kind::Page if bytes <= LARGE_PAGE_BYTES_MIN.max(2 * self.page_bytes) => Class::Page,
            Kind::Page => Class::LargePage,
        }
    }

    fn lock(&self, class: Class) -> MutexGuard<'_, Ledger> {
        self.classes[class as usize].lock()
    }

    /// Runs while calls wait.
    async fn supervise(self: Arc<Self>, class: Class) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let stalled = {
                let mut state = self.lock(class);
                if !state.has_waiters() {
                    state.is_supervised = false;
                    return;
                }
                state.end_stalls(Instant::now(), matches!(class, Class::Page | Class::LargePage))
            };
            for connection in stalled {
                connection.close();
            }
        }
    }
}

/// The access of one connection to the pool.
#[derive(Clone)]
pub struct Account {
    pool: Arc<AnswerPool>,
    address: Address,
    connection: Option<Arc<dyn Connection>>,
}

impl Account {
    /// For a message that is encoded already.
    pub fn try_hold(&self, bytes: usize) -> Result<Grant, RpcError> {
        self.try_reserve(Kind::Answer, Tier::Encoded, bytes).ok_or_else(|| self.refusal(Kind::Answer, bytes))
    }

    /// Like [`Self::try_hold`], but waits.
    pub async fn hold(self, bytes: usize) -> Grant {
        self.reserve(Kind::Answer, Tier::Encoded, bytes).await.expect("only pages are refused")
    }

    /// Like [`Grant::send`], for a conversion of a message that had a grant.
    pub fn send_converted(&self, message: Bytes) -> Bytes {
        let class = self.pool.class_of(Kind::Answer, message.len());
        let id = self.pool.lock(class).next_id();
        self.grant(class, id, 0).send(message)
    }

    /// The keys and values of a page of a scan. One entry may go beyond it.
    pub(super) fn page_bytes(&self) -> usize {
        self.pool.page_bytes
    }

    pub(super) fn refusal(&self, kind: Kind, bytes: usize) -> RpcError {
        let bytes_max = self.pool.lock(self.pool.class_of(kind, bytes)).bytes_max();
        RpcError::node_busy("the read", bytes_max, "bytes of answers wait for their clients")
    }

    pub(super) fn try_reserve(&self, kind: Kind, tier: Tier, bytes: usize) -> Option<Grant> {
        let class = self.pool.class_of(kind, bytes);
        let mut state = self.pool.lock(class);
        if !state.has_room(tier, self.address) {
            return None;
        }
        state.add(self.address, bytes);
        Some(self.grant(class, state.next_id(), bytes))
    }

    /// Whether an ordinary page could be read ahead.
    pub(super) fn has_spare_page(&self) -> bool {
        self.pool.lock(Class::Page).has_room(Tier::Spare, self.address)
    }

    fn grant(&self, class: Class, id: u64, bytes: usize) -> Grant {
        Grant { account: self.clone(), class, id, bytes, watcher: None }
    }

    /// Fails only for a page that waits for the paused scans of its own connection.
    pub(super) async fn reserve(&self, kind: Kind, tier: Tier, bytes: usize) -> Result<Grant, RpcError> {
        let class = self.pool.class_of(kind, bytes);
        let (id, refused, was_supervised) = {
            let mut state = self.pool.lock(class);
            let id = state.next_id();
            let refused = state.enqueue(self.address, id, tier, bytes);
            (id, refused, std::mem::replace(&mut state.is_supervised, true))
        };
        // If the caller gives up, dropping this leaves the queue.
        let grant = self.grant(class, id, bytes);

        if !was_supervised {
            tokio::spawn(Arc::clone(&self.pool).supervise(class));
        }
        let Ok(held) = refused.await else { return Ok(grant) };
        let why = format!(
            "the scan cannot go on: paused scans of this connection hold {held} bytes, which is their limit; read fewer scans at \
             a time, give each a small limit of entries, or raise the server setting memory"
        );
        Err(RpcError::new(Reason::LimitExceeded, why).with("limit", held))
    }
}

/// Reserved bytes. Dropping the grant returns them.
pub struct Grant {
    account: Account,
    class: Class,
    id: u64,
    bytes: usize,
    /// Tells a [`HeldPages`](super::HeldPages) that this grant still exists.
    pub(super) watcher: Option<watch::Receiver<()>>,
}

impl Grant {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Counts `message` instead of the reserved bytes, until the result is dropped.
    pub fn attach(mut self, message: Bytes) -> Bytes {
        drop(self.resize(message.len()));
        Bytes::from_owner(Counted { message, _grant: self })
    }

    /// Like [`Self::attach`], for a message that from now on waits only for its client.
    pub fn send(self, message: Bytes) -> Bytes {
        self.send_after(0, message)
    }

    /// Like [`Self::send`], for the last piece of a message. The others are dropped before it.
    pub fn send_after(mut self, leading_bytes: usize, message: Bytes) -> Bytes {
        let Self { account: Account { address, .. }, id, .. } = self;
        let connection = self.account.connection.clone();
        self.resize(leading_bytes + message.len()).note_unsent(address, id, connection);
        Bytes::from_owner(Counted { message, _grant: self })
    }

    fn resize(&mut self, bytes: usize) -> MutexGuard<'_, Ledger> {
        let mut state = self.account.pool.lock(self.class);
        if bytes != self.bytes {
            state.add(self.account.address, bytes);
            state.release(self.account.address, self.id, std::mem::replace(&mut self.bytes, bytes));
        }
        state
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        self.account.pool.lock(self.class).release(self.account.address, self.id, self.bytes);
    }
}

struct Counted {
    message: Bytes,
    _grant: Grant,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.message
    }
}
