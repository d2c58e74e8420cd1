//! Integration tests of the control plane.

mod size;
mod state_machine;
