//! Recorded IOPS of SPDK's target on the same machine type (2 cores, loopback, SPDK's load generator, best of three
//! runs). SPDK is not available everywhere, so it is not measured in the same run; see the caveats in
//! `docs/performance.md`.

use crate::table::{Digests, Direction, Point};

/// Backend, direction, I/O size, queue depth, digests and IOPS.
type Measurement = (&'static str, Direction, u32, u32, Digests, f64);

const SPDK: [Measurement; 16] = [
    ("null", Direction::Read, 4096, 1, Digests::Off, 94_800.0),
    ("null", Direction::Read, 4096, 32, Digests::Off, 628_000.0),
    ("null", Direction::Read, 4096, 128, Digests::Off, 814_000.0),
    ("null", Direction::Write, 4096, 1, Digests::Off, 94_500.0),
    ("null", Direction::Write, 4096, 32, Digests::Off, 592_000.0),
    ("null", Direction::Write, 4096, 128, Digests::Off, 880_000.0),
    ("memory", Direction::Read, 4096, 1, Digests::Off, 85_300.0),
    ("memory", Direction::Read, 4096, 32, Digests::Off, 510_000.0),
    ("memory", Direction::Read, 4096, 128, Digests::Off, 566_000.0),
    ("memory", Direction::Write, 4096, 1, Digests::Off, 76_900.0),
    ("memory", Direction::Write, 4096, 32, Digests::Off, 349_000.0),
    ("memory", Direction::Write, 4096, 128, Digests::Off, 473_000.0),
    ("null", Direction::Read, 4096, 128, Digests::On, 968_000.0),
    ("null", Direction::Write, 4096, 128, Digests::On, 679_000.0),
    ("null", Direction::Read, 131_072, 32, Digests::Off, 40_000.0),
    ("null", Direction::Write, 131_072, 32, Digests::Off, 35_000.0),
];

/// Returns SPDK's recorded IOPS for a point, if any.
pub(crate) fn spdk(point: &Point) -> Option<f64> {
    SPDK.iter()
        .find(|(backend, direction, bytes, depth, digests, _)| {
            *backend == point.backend
                && *direction == point.direction
                && *bytes == point.bytes
                && *depth == point.depth
                && *digests == point.digests
        })
        .map(|measurement| measurement.5)
}
