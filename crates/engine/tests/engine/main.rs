//! The engine with a real WAL and a real store.

#![allow(clippy::unwrap_used, reason = "a test ends by a panic")]

mod async_lag;
mod changes;
mod common;
mod damage;
mod delay;
mod horizon;
mod kill;
mod levels;
mod markers;
mod observe;
mod pipeline;
mod recovery;
mod retention;
mod roles;
mod space;
mod times;
mod transactions;
mod turns;
mod writes;
