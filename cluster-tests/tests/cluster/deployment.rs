//! The shipped packages, containers and configuration files.

mod compose;
mod haproxy;
pub mod observability;
mod package;
