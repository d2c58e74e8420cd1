//! Tests for formatting, opening, growing and inspecting devices, including interrupted operations.

mod catalog;
mod check;
mod crashed_lanes;
mod disk;
mod fixture;
mod format;
mod grow;
mod inspect;
mod open;
mod signatures;
