//! Tests real server processes under faults and checks the recorded history of their clients.
//!
//! The tests need the `understudy` binary; `cargo xtask test` builds it and sets `UNDERSTUDY_BIN`.

mod archive;
mod backups;
mod bad_input;
mod cascade;
mod comeback;
mod compose;
mod copies;
mod damage;
mod demo;
mod disks;
mod dump;
mod emptied;
mod freeze;
mod haproxy;
mod join;
mod kill;
mod languages;
mod leases;
mod levels;
mod logs;
mod members;
mod observability;
mod package;
mod partitions;
mod readme;
mod reads;
mod receive;
mod recovery;
mod released;
mod restart;
mod restore;
mod reverted;
mod seeding;
mod servers;
mod settings;
mod silence;
mod soak;
mod switchover;
mod tracing;
mod update;
mod wal;
mod wal_disk;
