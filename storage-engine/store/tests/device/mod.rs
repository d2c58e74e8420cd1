//! Tests for formatting, opening, growing and inspecting devices, including interrupted operations.

mod catalog;
mod check;
mod crashed_lanes;
mod fixture;
mod format;
mod grow;
mod inspect;
mod memory_disk;
mod open;
mod signatures;
