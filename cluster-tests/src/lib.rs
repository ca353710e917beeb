//! Tests with real server processes: the harness, the history checker and the soak.
//!
//! Servers are started the way an operator starts them and are reached through gRPC only. The tests therefore cover the
//! binary, its command line, the network and the disk.
//!
//! | module | what it contains |
//! |---|---|
//! | [`cluster`], [`options`], [`process`], [`ports`] | starts, kills, freezes and restarts server processes |
//! | [`network`] | a private network for a test, with partitions, packet loss and delay |
//! | [`disk`] | small file systems for single nodes, which a test can fill up or freeze |
//! | [`compose`] | the containers of `docker/compose.yaml` |
//! | [`console`] | runs a script that opens the console in Chromium |
//! | [`etcd`] | clusters with etcd ports, and real etcd servers |
//! | [`requires`] | skips a test if the machine lacks something that it needs |
//! | [`view`] | the status of all nodes, and whether the cluster is settled |
//! | [`wait`] | waits for conditions that the status does not show |
//! | [`certificates`] | a CA, and certificates for servers and users |
//! | [`node_client`] | a gRPC client for one node, without routing or retries |
//! | [`workload`], [`recorder`] | clients that write and read all the time and record every answer |
//! | [`history`], [`checker`] | the recorded operations, and the check that they satisfy the invariants |
//! | [`transfers`], [`ledger`] | transfers between accounts, and the check that the total stays the same |
//! | [`applications`] | clients with transactions, watches, expiry, locks and two-phase commit, and their checks |
//! | [`availability`] | the share of time in which commits were acknowledged |
//! | [`scenario`] | a cluster under a workload, from the start to the final checks |
//! | [`comeback`] | scenarios in which an invariant was once violated |
//! | [`alias`] | peer addresses that a test can lead to another member |
//! | [`audit`] | reads the WAL files: finds duplicate commits and segments that differ |
//! | [`soak`] | `cargo xtask soak` |

pub mod alias;
pub mod applications;
pub mod audit;
pub mod availability;
pub mod certificates;
pub mod checker;
pub mod cluster;
pub mod comeback;
pub mod compose;
pub mod console;
pub mod damage;
pub mod disk;
pub mod etcd;
pub mod history;
pub mod ledger;
pub mod lines;
pub mod network;
pub mod node_client;
pub mod options;
mod pace;
pub mod ports;
pub mod process;
pub mod recorder;
pub mod scenario;
pub mod soak;
pub mod transfers;
pub mod verify;
pub mod view;
pub mod wait;
pub mod workload;

pub use understudy_testkit::requires;
