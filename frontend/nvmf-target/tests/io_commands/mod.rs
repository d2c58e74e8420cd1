//! I/O command tests on one and two cores, using a fake data port instead of a network.

mod fixture;
mod fused;
mod model;
mod pipeline;
mod statuses;
