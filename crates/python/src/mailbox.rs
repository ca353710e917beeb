//! Lets an event loop wait for calls. A byte on a socket tells it that some have ended.

use std::io::{Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use parking_lot::Mutex;
use pyo3::prelude::*;

use crate::call::{Call, Job, Waiter};
use crate::process::Local;

/// The numbers of the calls that have ended. The socket is readable while there are any.
pub(crate) struct Bell {
    ended: Mutex<Vec<u64>>,
    sender: UnixStream,
    receiver: UnixStream,
}

impl Bell {
    pub(crate) fn ring(&self, number: u64) {
        let is_first = {
            let mut ended = self.ended.lock();
            ended.push(number);
            ended.len() == 1
        };
        if is_first {
            // A full socket is readable anyway.
            (&self.sender).write_all(&[0]).ok();
        }
    }
}

/// One for each loop of asyncio or hub of gevent.
#[pyclass(frozen, module = "understudy._native")]
pub(crate) struct Mailbox(Local<Inner>);

struct Inner {
    bell: Arc<Bell>,
    posted: Mutex<Vec<Job>>,
}

#[pymethods]
impl Mailbox {
    #[new]
    fn new() -> PyResult<Self> {
        let (sender, receiver) = UnixStream::pair()?;
        sender.set_nonblocking(true)?;
        receiver.set_nonblocking(true)?;
        let bell = Arc::new(Bell { ended: Mutex::default(), sender, receiver });
        Ok(Self(Local::new(Inner { bell, posted: Mutex::default() })))
    }

    fn is_inherited(&self) -> bool {
        self.0.own().is_none()
    }

    fn fileno(&self) -> PyResult<RawFd> {
        Ok(self.0.get()?.bell.receiver.as_raw_fd())
    }

    /// The call begins with the next `send`.
    fn post(&self, call: &Call, number: u64) -> PyResult<()> {
        let inner = self.0.get()?;
        let job = call.start(Waiter::Mailbox(Arc::clone(&inner.bell), number))?;
        inner.posted.lock().push(job);
        Ok(())
    }

    /// Hands over the calls of one turn of the loop. Each engine is woken once, and sends its calls together.
    fn send(&self) {
        let Some(inner) = self.0.own() else { return };
        let mut posted = std::mem::take(&mut *inner.posted.lock());
        while let Some(engine) = posted.first().map(|job| job.engine.clone()) {
            let jobs: Vec<Job> = posted.extract_if(.., |job| std::ptr::eq(&*job.engine, &*engine)).collect();
            engine.runtime.spawn(async move {
                for job in jobs {
                    tokio::spawn(job.run());
                }
            });
        }
    }

    /// The numbers of the calls that have ended since the last time.
    fn receive(&self) -> PyResult<Vec<u64>> {
        let bell = &self.0.get()?.bell;
        while (&bell.receiver).read(&mut [0; 64]).is_ok_and(|count| count == 64) {}
        Ok(std::mem::take(&mut *bell.ended.lock()))
    }
}
