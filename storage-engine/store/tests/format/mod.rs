//! On-disk format tests: round trips, stability across versions and rejection of corrupt input.

mod corruption;
mod golden;
mod layout;
mod packs;
mod records;
mod samples;
