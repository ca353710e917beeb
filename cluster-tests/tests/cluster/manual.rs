//! The examples of the manual, and the demo.

mod demo;
pub mod languages;
mod readme;
