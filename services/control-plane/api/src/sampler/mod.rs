//! The one reader of a node's I/O counters, on which the metrics, the statistics and the latency breakdown are built.
//!
//! The data cores only add to cumulative counters. [`Sampler`] reads them into a [`Sample`]. A scrape renders one
//! sample, and Prometheus computes the rates. Everything else uses the difference between two samples, an `Interval`:
//!
//! ```text
//!                        scrape ---------------------------------------> /metrics
//! counters -> Sample ->  every 2 s -> Interval -> history -> DescribeLoad -> GetIoStatistics
//!                        on request -> Interval -----------> DescribeLoad -> MeasureLatency
//! ```
//!
//! Only differences leave the node, so counters of different processes are never compared.
//!
//! | module | contents |
//! |---|---|
//! | `reader`, `sample` | the reading of the counters, and its result |
//! | `interval` | the difference between two samples |
//! | `rates` | sums of host commands, and their rates |
//! | `recent`, `history` | the periodic samples: the latest interval, and the last hour |
//! | `copies` | the last hour of two other nodes, which outlasts their failure |
//! | `requests` | `DescribeLoad`, by which nodes fetch intervals from each other |

pub(crate) mod copies;
mod history;
mod interval;
pub(crate) mod rates;
mod reader;
mod recent;
pub(crate) mod requests;
mod sample;
#[cfg(test)]
mod tests;

pub(crate) use history::{RETENTION_S, STEP, step_start_s};
pub use reader::Sampler;
pub(crate) use requests::{check_duration, cost};
pub use sample::{PayloadCounts, Sample, VolumeTimings};
