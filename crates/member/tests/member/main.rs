//! Seeding between real engines.

mod seed_source;
mod seeding;
mod seeds;
#[path = "../../../replication/tests/replication/support/mod.rs"]
mod support;
