//! The stores, through their public interface.

#![allow(clippy::unwrap_used, reason = "a test ends by a panic")]

mod checkpoint;
mod collect;
mod common;
mod damage;
mod flush;
mod full_disk;
mod model;
mod queues;
mod salvage;
mod stats;
mod usage;
