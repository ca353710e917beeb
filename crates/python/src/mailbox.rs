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
pub(crate) struct Mailbox(Local<Arc<Bell>>);

#[pymethods]
impl Mailbox {
    #[new]
    fn new() -> PyResult<Self> {
        let (sender, receiver) = UnixStream::pair()?;
        sender.set_nonblocking(true)?;
        receiver.set_nonblocking(true)?;
        Ok(Self(Local::new(Arc::new(Bell { ended: Mutex::default(), sender, receiver }))))
    }

    fn is_inherited(&self) -> bool {
        self.0.own().is_none()
    }

    fn fileno(&self) -> PyResult<RawFd> {
        Ok(self.0.get()?.receiver.as_raw_fd())
    }

    /// Starts the calls of one turn of the loop, except those that are cancelled. Each engine is woken once, and sends its calls
    /// together.
    fn send(&self, calls: Vec<(u64, Bound<'_, Call>)>) {
        let Some(bell) = self.0.own() else { return };
        let start =
            |(number, call): &(u64, Bound<'_, Call>)| call.get().start(Waiter::Mailbox(Arc::clone(bell), *number));
        let mut posted: Vec<Job> = calls.iter().filter_map(start).collect();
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
        let bell = self.0.get()?;
        while (&bell.receiver).read(&mut [0; 64]).is_ok_and(|count| count == 64) {}
        Ok(std::mem::take(&mut *bell.ended.lock()))
    }
}
