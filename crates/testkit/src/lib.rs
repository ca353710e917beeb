//! What the tests of several crates share.

pub mod azurite;
pub mod clock;
pub mod fuzz;
pub mod heap;
pub mod isolation;
pub mod key_file;
pub mod random;
pub mod requires;
pub mod wait;
