//! Nodes that join, leave, lose their data or are mistaken for others.

mod automatic;
mod copies;
mod emptied;
mod identity;
mod join;
pub mod members;
pub mod non_voters;
mod spare;
mod sync_spare;
