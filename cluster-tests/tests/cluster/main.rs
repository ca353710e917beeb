//! Tests real server processes under faults and checks the recorded history of their clients.
//!
//! The tests need the `understudy` binary; `cargo xtask test` builds it and sets `UNDERSTUDY_BIN`.

mod api;
mod backup;
mod compatibility;
mod deployment;
mod endurance;
mod etcd;
mod failover;
mod manual;
mod membership;
mod operations;
mod replication;
mod security;
mod steps;
mod storage;
