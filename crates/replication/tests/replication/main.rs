//! Walsenders and walreceivers, alone and together.

mod engines;
mod loopback;
mod machines;
mod protocol;
mod support;
