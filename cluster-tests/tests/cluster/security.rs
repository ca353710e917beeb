//! TLS, users and access control.

mod access;
mod access_on;
mod owners;
mod secure_duties;
mod secure_start;
mod tls;
