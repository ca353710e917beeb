//! The commands for certificates, users, roles and host rules.

pub mod access;
pub mod cert;
pub mod regain;
