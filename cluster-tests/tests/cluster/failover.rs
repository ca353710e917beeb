//! Nodes that are killed, frozen or cut off, and planned changes of the primary.

mod comeback;
mod freeze;
mod kill;
mod links;
mod outages;
mod partitions;
mod read_leases;
mod restart;
mod silence;
mod switchover;
pub mod ten_failovers;
