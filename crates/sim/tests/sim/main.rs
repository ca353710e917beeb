//! Short runs of the simulation.

mod scenes;
mod seeds;
