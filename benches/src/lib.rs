//! `cargo xtask bench`, `compare` and `growth`: measure the performance of a cluster.
//!
//! | module | what it contains |
//! |---|---|
//! | [`run`] | the command line options and the order of the measurements |
//! | [`setup`] | the directory of a run, and the printing of its report |
//! | [`probes`], [`null_server`] | the raw speed of the disk and of gRPC on loopback, with which the other results are compared |
//! | [`workloads`] | commits at every durability level, batches, reads |
//! | [`load`] | runs concurrent clients for a fixed time |
//! | [`profile`] | latency by stage and CPU time by thread for a commit |
//! | [`archive`] | what archiving costs |
//! | [`recovery`] | a standby that catches up, and one that is seeded |
//! | [`planned`], [`etcd`] | the pauses during switchovers and restarts, and how long a new member takes |
//! | [`security`] | what TLS and tokens cost |
//! | [`applications`] | what transactions, watches, expiry and forwarding cost |
//! | [`logical`], [`postgres`] | how fast subscriptions are, and what slots cost |
//! | [`lasting`] | whether the rates hold under minutes of load and with many keys |
//! | [`compare`] | Understudy beside PostgreSQL and etcd |
//! | [`growth`] | how cost grows with nodes, values, connections and keys |
//! | [`deployment`], [`connection`], [`dataset`] | the servers of each compared system, one kind of client for all, and their keys |
//! | [`meter`], [`kubernetes`] | a load on one of them with its CPU time, and the loads of Kubernetes |
//! | [`scratch`] | a cluster for one measurement |
//! | [`scrape`], [`cpu`] | read `/metrics` and `/proc` |
//! | [`figures`], [`turns`] | rates and percentiles, and the comparison of two rates |
//! | [`report`] | prints the results as tables |
//!
//! The servers and the clients share one machine. The results are therefore useful for comparing versions with each
//! other and with the raw probes of the same run, not as absolute numbers.
//!
//! `benches/wal.rs` is a micro benchmark of the WAL alone.

pub mod applications;
pub mod archive;
pub mod compare;
pub mod connection;
pub mod cpu;
pub mod dataset;
pub mod deployment;
pub mod etcd;
pub mod figures;
pub mod growth;
pub mod kubernetes;
pub mod lasting;
pub mod load;
pub mod logical;
pub mod meter;
pub mod null_server;
pub mod planned;
pub mod postgres;
pub mod probes;
pub mod profile;
pub mod recovery;
pub mod report;
pub mod run;
pub mod scrape;
pub mod scratch;
pub mod security;
pub mod setup;
pub mod turns;
pub mod workloads;
