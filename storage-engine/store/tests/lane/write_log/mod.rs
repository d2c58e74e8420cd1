//! Tests that a lane recovers every block by itself, whichever way it was written (PROTOCOL S2).

mod interleavings;
mod methods;
mod migration;
mod recovery;
mod refused;
mod setup;
mod space;
mod visibility;
