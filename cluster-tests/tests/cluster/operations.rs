//! What operators configure and observe.

mod console;
pub mod doctor;
mod logs;
mod servers;
mod settings;
pub mod tracing;
