//! TLS, users and access control.

mod access;
mod access_on;
mod defaults;
mod first_moment;
mod owners;
mod secure_duties;
mod secure_start;
mod tls;
