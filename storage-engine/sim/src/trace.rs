//! The event trace of a run: a hash of all events, and a ring buffer of the most recent ones.

use std::collections::VecDeque;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::DiskOperation;

use crate::random::mix;

/// A trace event.
#[derive(Debug, Clone)]
pub enum Event {
    /// A process started.
    Started {
        /// Process name.
        process: Rc<str>,
    },
    /// A process was killed.
    Killed {
        /// Process name.
        process: Rc<str>,
        /// Number of tasks dropped.
        tasks: usize,
    },
    /// An operation was submitted to a disk.
    Submitted {
        device: Rc<str>,
        /// Number of the operation on this device.
        id: u64,
        /// Operation type.
        operation: DiskOperation,
        /// First block.
        block: u64,
        /// Number of blocks.
        blocks: u64,
    },
    /// A disk operation completed.
    Completed {
        device: Rc<str>,
        /// Number of the operation on this device.
        id: u64,
        /// Whether the operation succeeded.
        success: bool,
    },
    /// A device fault was injected or cleared.
    Fault {
        device: Rc<str>,
        /// Description of the fault.
        message: String,
    },
    /// A message from the scenario or the engine's log.
    Note(String),
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Event::Started { process } => write!(f, "{process} starts"),
            Event::Killed { process, tasks } => write!(f, "{process} is killed with {tasks} tasks"),
            Event::Submitted { device, id, operation, block, blocks } => {
                write!(f, "{device} #{id} {operation} {block}+{blocks}")
            }
            Event::Completed { device, id, success: true } => write!(f, "{device} #{id} done"),
            Event::Completed { device, id, success: false } => write!(f, "{device} #{id} failed"),
            Event::Fault { device, message } => write!(f, "{device} FAULT {message}"),
            Event::Note(note) => f.write_str(note),
        }
    }
}

impl Event {
    fn fold(&self, hash: u64) -> u64 {
        match self {
            Event::Started { process } => fold_text(hash ^ 1, process),
            Event::Killed { process, tasks } => fold_text(hash ^ 2, process) ^ mix(*tasks as u64),
            Event::Submitted { device, id, operation, block, blocks } => {
                let hash = fold_text(hash ^ 3, device);
                [*id, *operation as u64, *block, *blocks].into_iter().fold(hash, fold)
            }
            Event::Completed { device, id, success } => {
                fold(fold(fold_text(hash ^ 4, device), *id), u64::from(*success))
            }
            Event::Fault { device, message } => fold_text(fold_text(hash ^ 5, device), message),
            Event::Note(note) => fold_text(hash ^ 6, note),
        }
    }
}

fn fold(hash: u64, value: u64) -> u64 {
    mix(hash ^ mix(value))
}

fn fold_text(hash: u64, text: &str) -> u64 {
    text.bytes().fold(hash, |hash, byte| hash.wrapping_mul(0x0100_0000_01b3) ^ u64::from(byte))
}

/// The events of a run.
#[derive(Debug)]
pub struct Trace {
    hash: u64,
    recent: VecDeque<(u64, Event)>,
    capacity: usize,
}

impl Default for Trace {
    fn default() -> Self {
        Self { hash: 0, recent: VecDeque::new(), capacity: Self::DEFAULT_CAPACITY }
    }
}

impl Trace {
    /// Default number of retained events.
    pub const DEFAULT_CAPACITY: usize = 200;

    /// Sets the number of retained events.
    pub(crate) fn set_capacity(&mut self, count: usize) {
        self.capacity = count;
    }

    /// Records an event at the given virtual time.
    pub(crate) fn push(&mut self, at_ns: u64, event: Event) {
        self.hash = fold(event.fold(self.hash), at_ns);
        self.recent.push_back((at_ns, event));
        if self.recent.len() > self.capacity {
            self.recent.pop_front();
        }
    }

    /// Adds a value to the hash without retaining it. Used for frequent events such as task polls.
    pub(crate) fn hash_value(&mut self, value: u64) {
        self.hash = fold(self.hash, value);
    }

    /// Returns the hash of all events so far.
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Formats the last `count` events, one per line.
    pub fn tail(&self, count: usize) -> String {
        let skipped = self.recent.len().saturating_sub(count);
        let line = |(at, event): &(u64, Event)| {
            format!("{:>14.3} us  {event}\n", Duration::from_nanos(*at).as_secs_f64() * 1e6)
        };
        self.recent.iter().skip(skipped).map(line).collect()
    }
}
