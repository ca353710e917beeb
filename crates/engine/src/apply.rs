//! Applies safe WAL to the store, and removes the WAL and the history that are no longer needed.

pub(crate) mod applier;
pub(crate) mod checkpointer;
pub(crate) mod contents;
pub(crate) mod delay;
pub(crate) mod gc;
pub(crate) mod hold;
pub(crate) mod retention;
