//! WAL and history that must stay because they will be asked for (INV-RETAIN).

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::watch;
use understudy_types::Lsn;

/// The LSN and the owner of each hold.
pub(crate) type Holds = BTreeMap<u64, (Lsn, Cow<'static, str>)>;

pub(crate) fn lowest(holds: &Holds) -> Option<Lsn> {
    holds.values().map(|(from, _)| *from).min()
}

/// Keeps what is needed from an LSN on until it is dropped. Does not keep the engine open.
#[derive(Debug)]
pub struct Hold {
    holds: Arc<watch::Sender<Holds>>,
    id: u64,
}

impl Hold {
    pub(crate) fn new(holds: &Arc<watch::Sender<Holds>>, owner: Cow<'static, str>, from: Lsn) -> Self {
        let mut id = 0;
        holds.send_modify(|holds| {
            id = holds.last_key_value().map_or(0, |(last, _)| last + 1);
            holds.insert(id, (from, owner));
        });
        Self { holds: Arc::clone(holds), id }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.holds.send_modify(|holds| {
            holds.remove(&self.id);
        });
    }
}
