//! Integration tests of the control plane.

mod member;
mod size;
mod state_machine;
