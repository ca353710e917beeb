//! The client against fake servers.

mod admin;
mod calls;
mod crowds;
mod deadlines;
mod detailed;
mod fake;
mod reads;
mod released;
mod security;
mod sites;
mod slots;
mod txn;
mod watch;
