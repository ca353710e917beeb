//! The extension module `understudy._native`, with which the package in `clients/python` drives the Rust client.
//!
//! The package checks the types of arguments, builds messages and waits. This crate converts between the two languages. The Rust
//! client decides everything about a call.
//!
//! | module | job |
//! |---|---|
//! | `core` | the calls of one client |
//! | `feed`, `held`, `transaction` | streams, leases and locks, and the runs of `transact` |
//! | `call`, `mailbox` | how a thread, a task or a greenlet waits for a result |
//! | `engine` | the thread on which the connections of a client run |
//! | `process` | what happens at a fork and at the exit |
//! | `convert`, `events` | results, errors and log records for Python |
//!
//! Three rules keep the interpreter safe:
//! - No thread of this crate takes the GIL, calls Python, or owns a Python object. Results wait until a Python thread takes them.
//! - A Python thread holds a lock of this crate only while it holds the GIL and calls no Python. So a signal handler or a finalizer
//!   can call the client, and no such lock is held at a fork.
//! - This crate calls no function that is written in Python, except the signal handlers of the main thread. At the exit, CPython ends
//!   a daemon thread wherever such a function gives up the GIL, and the process would crash if that unwound through Rust.

mod call;
mod convert;
mod core;
mod engine;
mod events;
mod feed;
mod held;
mod mailbox;
mod process;
mod transaction;

#[pyo3::pymodule(gil_used = true)]
mod _native {
    use pyo3::prelude::*;
    use understudy_types::limits;

    #[pymodule_export]
    use crate::call::Call;
    #[pymodule_export]
    use crate::core::{Core, Reading, read_password};
    #[pymodule_export]
    use crate::feed::{Confirmations, Feed};
    #[pymodule_export]
    use crate::held::Held;
    #[pymodule_export]
    use crate::mailbox::Mailbox;
    #[pymodule_export]
    use crate::process::{flush_all, pause_for_fork, resume_after_fork};
    #[pymodule_export]
    use crate::transaction::Runs;

    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");
    #[pymodule_export]
    const KEY_BYTES_MAX: usize = limits::KEY_BYTES_MAX;
    #[pymodule_export]
    const VALUE_BYTES_MAX: usize = limits::VALUE_BYTES_MAX;
    #[pymodule_export]
    const LOCK_NAME_BYTES_MAX: usize = understudy_types::lock_protocol::NAME_BYTES_MAX;

    #[pymodule_init]
    fn init(module: &Bound<'_, PyModule>) -> PyResult<()> {
        crate::events::install();
        crate::convert::Classes::load(module.py())
    }
}
