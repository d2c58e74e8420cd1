//! Fuzz targets for the code that parses input from hosts, other nodes and disks.
//!
//! A target interprets its input as a script, and supplies the framing and checksums that a fuzzer could not guess. It
//! panics if the code under test panics, hangs or violates an invariant. `make test` replays the corpus with fixed
//! mutations, and `make fuzz` searches for new inputs with libFuzzer.

mod authentication;
mod connection;
mod device;
mod host;
mod input;
mod keys;
mod node_state;
mod nvme;
mod outcome;
mod peer_requests;
mod peer_responses;
mod replica;
mod store;
mod tls_records;

use std::fs;
use std::io;
use std::path::Path;

pub use outcome::Outcome;

/// A fuzz target.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    /// The name, which is also that of its directory in `corpus`.
    pub name: &'static str,
    /// Runs one input.
    pub run: fn(&[u8]) -> Outcome,
    /// Returns valid inputs, which `run` accepts.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

pub const TARGETS: &[Target] = &[
    Target { name: "nvme", run: nvme::run, seeds: Vec::new },
    Target { name: "connection", run: connection::run, seeds: connection::seeds },
    Target { name: "authentication", run: authentication::run, seeds: authentication::seeds },
    Target { name: "keys", run: keys::run, seeds: keys::seeds },
    Target { name: "tls-records", run: tls_records::run, seeds: tls_records::seeds },
    Target { name: "peer-requests", run: peer_requests::run, seeds: peer_requests::seeds },
    Target { name: "peer-responses", run: peer_responses::run, seeds: peer_responses::seeds },
    Target { name: "store", run: store::run, seeds: store::seeds },
    Target { name: "node-state", run: node_state::run, seeds: node_state::seeds },
];

impl Target {
    pub fn named(name: &str) -> Option<&'static Self> {
        TARGETS.iter().find(|target| target.name == name)
    }

    /// Returns the seeds and the committed inputs, with their names.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn corpus(&self) -> io::Result<Vec<(String, Vec<u8>)>> {
        let seeds = (self.seeds)().into_iter().enumerate();
        let mut inputs = Vec::from_iter(seeds.map(|(index, seed)| (format!("seed-{index}"), seed)));
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(self.name);
        if directory.exists() {
            for entry in fs::read_dir(directory)? {
                let entry = entry?;
                inputs.push((entry.file_name().display().to_string(), fs::read(entry.path())?));
            }
        }
        inputs.sort();
        Ok(inputs)
    }
}
