//! Released interfaces, released data, and upgrades.

mod released;
mod update;
mod version;
