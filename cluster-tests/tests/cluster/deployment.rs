//! The shipped packages, containers and configuration files.

mod compose;
mod haproxy;
mod observability;
mod package;
