//! The shipped packages, containers and configuration files.

mod chart;
mod compose;
mod haproxy;
pub mod observability;
mod package;
