//! The `understudy` binary against fake servers and real files.

mod commands;
#[path = "../../../client/tests/client/fake/mod.rs"]
#[allow(dead_code, reason = "shared with the tests of the client, which use all of it")]
mod fake;
mod load;
mod outputs;
mod scripts;
mod timeout;
mod wal;
