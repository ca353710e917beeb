//! The client against fake servers.

mod admin;
mod calls;
mod deadlines;
mod fake;
mod reads;
mod released;
mod security;
mod sites;
mod slots;
mod txn;
mod watch;
