//! What the tests of several crates share.

pub mod isolation;
pub mod requires;
