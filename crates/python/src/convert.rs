//! Turns results and errors into the objects of the package.
//!
//! They are built without running Python code, so also without the `__init__` of their classes.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBytes, PyDict, PyTuple, PyType};
use pyo3::{IntoPyObjectExt, intern};
use understudy_api::convert;
use understudy_client::{Change, Error, ErrorKind, InDoubt, Item, Position, RpcError, WatchEvent};
use understudy_types::{Lsn, TimelineId};

pub(crate) const CLOSED: &str = "the client is closed; create a new one";

/// What Python passes for a `Position`: its timeline and its LSN.
pub(crate) type Pair = (u32, u64);

pub(crate) fn position((timeline, lsn): Pair) -> Position {
    Position::new(TimelineId::new(timeline), Lsn::new(lsn))
}

/// A copy, because the threads of this crate may own nothing of Python's.
pub(crate) fn copied(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

pub(crate) fn decoded<M: prost::Message + Default>(message: &[u8]) -> PyResult<M> {
    M::decode(copied(message)).map_err(invalid_argument)
}

/// The package has checked the range.
pub(crate) fn duration(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds).unwrap_or_default()
}

static CLASSES: PyOnceLock<Classes> = PyOnceLock::new();

/// The classes of the package.
pub(crate) struct Classes {
    /// By the name of a class, or of its reason.
    exceptions: Py<PyDict>,
    new_tuple: Py<PyAny>,
    position: Py<PyAny>,
    entry: Py<PyAny>,
    draft: Py<PyAny>,
    change: Py<PyAny>,
    commit: Py<PyAny>,
}

impl Classes {
    fn get(py: Python<'_>) -> &'static Self {
        CLASSES.get(py).expect("the module has loaded them")
    }

    pub(crate) fn load(py: Python<'_>) -> PyResult<()> {
        let exceptions = py.import("understudy._failures")?.getattr("CLASSES")?.cast_into()?.unbind();
        let results = py.import("understudy._results")?;
        let class = |name| results.getattr(name).map(Bound::unbind);
        let classes = Self {
            exceptions,
            new_tuple: py.get_type::<PyTuple>().getattr("__new__")?.unbind(),
            position: class("Position")?,
            entry: class("Entry")?,
            draft: class("Draft")?,
            change: class("Change")?,
            commit: class("Commit")?,
        };
        CLASSES.get_or_init(py, || classes);
        Ok(())
    }

    fn exception<'py>(&self, py: Python<'py>, name: &str) -> PyResult<Bound<'py, PyType>> {
        Ok(self.exceptions.bind(py).as_any().get_item(name)?.cast_into()?)
    }

    fn named_tuple<'py>(
        &self,
        py: Python<'py>,
        class: &Py<PyAny>,
        fields: impl IntoPyObject<'py>,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.new_tuple.bind(py).call1((class, fields.into_bound_py_any(py)?))
    }
}

/// Becomes the object of the package that stands for its content.
pub(crate) struct Native<T>(pub(crate) T);

macro_rules! into_python {
    ($source:ty, $convert:ident) => {
        impl<'py> IntoPyObject<'py> for Native<$source> {
            type Target = PyAny;
            type Output = Bound<'py, PyAny>;
            type Error = PyErr;

            fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
                $convert(py, self.0)
            }
        }
    };
}

into_python!(Position, position_object);
into_python!(Item, entry_object);
into_python!(Change, change_object);
into_python!(WatchEvent, commit_object);

fn position_object(py: Python<'_>, position: Position) -> PyResult<Bound<'_, PyAny>> {
    let classes = Classes::get(py);
    classes.named_tuple(py, &classes.position, (position.timeline.get(), position.lsn.get()))
}

fn entry_object(py: Python<'_>, Item { key, value, version, info, .. }: Item) -> PyResult<Bound<'_, PyAny>> {
    let classes = Classes::get(py);
    let entry = classes.draft.bind(py).call0()?;
    entry.setattr(intern!(py, "key"), key)?;
    entry.setattr(intern!(py, "value"), value)?;
    entry.setattr(intern!(py, "version"), Native(version))?;
    entry.setattr(intern!(py, "created_lsn"), info.map_or(0, |info| info.created_lsn.get()))?;
    entry.setattr(intern!(py, "write_count"), info.map_or(0, |info| info.write_count))?;
    entry.setattr(intern!(py, "lease"), info.and_then(|info| info.lease).map(|lease| lease.get()))?;
    entry.setattr(intern!(py, "ttl"), info.and_then(|info| info.ttl).map(|ttl| ttl.as_secs_f64()))?;
    entry.setattr(intern!(py, "__class__"), &classes.entry)?;
    Ok(entry)
}

fn change_object(py: Python<'_>, change: Change) -> PyResult<Bound<'_, PyAny>> {
    let classes = Classes::get(py);
    let pair = classes.named_tuple(py, &classes.change, (change.key, change.value))?;
    if let Some(previous) = change.previous {
        pair.setattr(intern!(py, "previous"), Native(previous))?;
    }
    if change.previous_omitted {
        pair.setattr(intern!(py, "previous_omitted"), true)?;
    }
    Ok(pair)
}

fn commit_object(py: Python<'_>, event: WatchEvent) -> PyResult<Bound<'_, PyAny>> {
    let classes = Classes::get(py);
    let changes: Vec<_> = event.changes.into_iter().map(Native).collect();
    classes.named_tuple(py, &classes.commit, (Native(event.position), changes))
}

pub(crate) fn exception(py: Python<'_>, error: &Error) -> PyErr {
    exception_object(py, error).map_or_else(|failure| failure, PyErr::from_value)
}

fn exception_object<'py>(py: Python<'py>, error: &Error) -> PyResult<Bound<'py, PyAny>> {
    if let (Some(in_doubt), Some(cause)) = (error.in_doubt(), error.cause()) {
        return unknown_outcome(py, in_doubt, cause);
    }

    let kind = match error.kind() {
        ErrorKind::Unavailable => "Unavailable",
        ErrorKind::Unknown => "OutcomeUnknown",
        ErrorKind::Conflict => "Conflict",
        ErrorKind::Tls => "TlsError",
        ErrorKind::Usage => "UsageError",
        ErrorKind::Refused | _ => "Refused",
    };
    let refusal = error.refusal().filter(|_| !matches!(error.kind(), ErrorKind::Tls | ErrorKind::Usage));

    // The class of the reason must not contradict the kind, as that of the last refusal in an outage might.
    let classes = Classes::get(py);
    let of_kind = classes.exception(py, kind)?;
    let of_reason = refusal.and_then(|refusal| classes.exception(py, &refusal.reason.to_string()).ok());
    let class = of_reason.filter(|class| class.is_subclass(&of_kind).unwrap_or(false)).unwrap_or(of_kind);
    new_exception(&class, &error.to_string(), refusal)
}

fn unknown_outcome<'py>(py: Python<'py>, in_doubt: &InDoubt, cause: &Error) -> PyResult<Bound<'py, PyAny>> {
    let write = &in_doubt.write;
    let is_harmless = write.is_idempotent() && cause.kind() == ErrorKind::Unavailable;
    let class = Classes::get(py).exception(py, if is_harmless { "Unconfirmed" } else { "OutcomeUnknown" })?;
    let what = match convert::request_id(&write.request_id()) {
        Ok(Some(request_id)) => format!("request {request_id}"),
        Ok(None) | Err(_) => "the request".to_owned(),
    };

    let message = format!("not known whether {what} took effect; ask with resolve(): {cause}");
    let unknown = new_exception(&class, &message, cause.refusal())?;
    unknown.setattr("request_id", write.request_id())?;
    unknown.setattr("method", write.method())?;
    unknown.setattr("request", PyBytes::new(py, &write.encode()))?;
    unknown.setattr("sent_at", in_doubt.sent_at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64())?;
    unknown.setattr("__cause__", exception_object(py, cause)?)?;
    Ok(unknown)
}

fn new_exception<'py>(
    class: &Bound<'py, PyType>,
    message: &str,
    refusal: Option<&RpcError>,
) -> PyResult<Bound<'py, PyAny>> {
    let exception = class.call_method1("__new__", (class, message))?;
    exception.setattr("reason", refusal.map(|refusal| refusal.reason.to_string()).unwrap_or_default())?;
    exception.setattr("metadata", refusal.map(|refusal| refusal.metadata.clone()).unwrap_or_default())?;
    Ok(exception)
}

/// Must be called by a Python thread.
pub(crate) fn usage_error(message: &str) -> PyErr {
    Python::attach(|py| {
        let made = Classes::get(py).exception(py, "UsageError").and_then(|class| new_exception(&class, message, None));
        made.map_or_else(|failure| failure, PyErr::from_value)
    })
}

/// Must be called by a Python thread.
pub(crate) fn raised(error: impl Into<Error>) -> PyErr {
    Python::attach(|py| exception(py, &error.into()))
}

pub(crate) fn invalid_argument(error: impl ToString) -> PyErr {
    raised(RpcError::invalid_argument(error.to_string()))
}
