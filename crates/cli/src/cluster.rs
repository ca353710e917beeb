//! The commands that show and change the cluster.

pub mod activity;
pub mod apply;
pub mod config;
pub mod debug;
pub mod doctor;
pub mod events;
pub mod failover;
pub mod history;
pub mod members;
pub mod reach;
pub mod restart;
pub mod status;
pub mod switchover;
pub mod upgrade;
pub mod verify;
