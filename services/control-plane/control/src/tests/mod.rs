//! Tests of the state machine as a whole.

mod size;
mod state_machine;
