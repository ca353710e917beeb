//! Standbys, durability levels, and subscriptions between clusters.

mod absent;
mod cascade;
mod delayed;
mod levels;
pub mod seeding;
mod standby_settings;
pub mod subscriptions;
mod two_clusters;
