//! The marks that a node has reached, and those that it keeps for other nodes.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_control::ids::{DiskId, Instance, NodeId};
use ashlar_control::revision::StateRevision;
use ashlar_volume::JournalPositions;
use serde::{Deserialize, Serialize};

use crate::agent_request::Mark;

/// Number of runs that are remembered. A peer that has been away for more restarts than that is no witness.
const RUNS_MAX: usize = 64;

/// What a node has forgotten, according to a peer's mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Forgotten {
    /// Changes of its replicas.
    pub(super) writes: bool,
    /// Entries of its Raft log.
    pub(super) entries: bool,
}

/// A rollback that the control plane does not know of yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Rollback {
    /// Whether the node has opened its replicas since, so that other replicas may be copies of them.
    pub(super) has_served: bool,
}

/// What a node found on its devices after it had lost its state directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Reinstallation {
    /// The runs with lower numbers have preceded it.
    first_run: u64,
    found: JournalPositions,
}

/// The contents of the node's progress file.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct ProgressRecord {
    /// Nothing is known about the runs with lower numbers.
    first_run: u64,
    /// The last mark of each run, oldest first. A restored node soon passes the counts that it has lost, but in a run
    /// of its own.
    runs: Vec<Mark>,
    /// The [`Mark::changes`] of the current run, which `runs` omits.
    pub(super) changes: JournalPositions,
    reinstallation: Option<Reinstallation>,
    /// The nodes that had not confirmed this one when it last opened its replicas, and have not since.
    pub(super) unheard: BTreeSet<NodeId>,
    pub(super) rollback: Option<Rollback>,
    /// The latest mark of each other node.
    pub(super) peers: BTreeMap<NodeId, Mark>,
}

impl Mark {
    fn is_continued_by(&self, instance: Instance) -> bool {
        self.instance == instance && self.writes != u64::MAX
    }
}

impl ProgressRecord {
    /// Returns the record of a node that has lost its previous one, and has `found` its lanes at these positions. The
    /// time numbers its runs above all earlier ones.
    pub(super) fn replacement(unix_time_s: u64, found: JournalPositions) -> Self {
        let reinstallation = Some(Reinstallation { first_run: unix_time_s, found });
        Self { first_run: unix_time_s, reinstallation, ..Self::default() }
    }

    /// Returns the mark of `instance`, unless a rollback has ended its run.
    pub(super) fn current(&self, instance: Instance) -> Option<Mark> {
        let run = self.runs.last().filter(|mark| mark.is_continued_by(instance))?;
        Some(Mark { changes: self.changes.clone(), ..*run })
    }

    /// Advances the mark of `instance`, or starts a run for it.
    pub(super) fn advance(&mut self, instance: Instance, has_written: bool, log: (DiskId, StateRevision)) {
        let (disk, revision) = log;
        let mark = self.runs.pop_if(|mark| mark.is_continued_by(instance)).unwrap_or_else(|| {
            let run = self.runs.iter().map(|mark| mark.run.saturating_add(1)).fold(self.first_run, u64::max);
            Mark { run, instance, writes: 0, disk, revision, changes: JournalPositions::default() }
        });
        let revision = if mark.disk == disk { mark.revision.max(revision) } else { revision };
        self.runs.push(Mark { writes: mark.writes + u64::from(has_written), disk, revision, ..mark });
        let excess = self.runs.len().saturating_sub(RUNS_MAX);
        for dropped in self.runs.drain(..excess) {
            self.first_run = self.first_run.max(dropped.run.saturating_add(1));
        }
    }

    fn position(&self, seen: &Mark) -> Option<usize> {
        self.runs.iter().position(|own| own.run == seen.run && own.instance == seen.instance)
    }

    /// Compares the mark that a peer holds with what this node has reached.
    pub(super) fn compare(&self, seen: &Mark) -> Forgotten {
        match self.position(seen).map(|index| &self.runs[index]) {
            // A node that has joined again since has a new log, and its peers may hold a mark of either.
            Some(own) => Forgotten {
                writes: seen.writes > own.writes,
                // A mark lags behind the log, so an image that lacks writes may also lack the latest entries.
                entries: seen.disk == own.disk && (seen.revision > own.revision || seen.writes > own.writes),
            },
            None if seen.run < self.first_run => {
                let later = self.reinstallation.as_ref().filter(|later| seen.run < later.first_run);
                Forgotten {
                    writes: later.is_some_and(|later| later.found.is_behind(&seen.changes)),
                    entries: false,
                }
            }
            None => Forgotten { writes: true, entries: true },
        }
    }

    /// Records what `witness` has proven with `seen`, so that the same rollback is not found again.
    pub(super) fn accept(&mut self, seen: &Mark, witness: NodeId, is_serving: bool) {
        let forgotten = self.compare(seen);
        match self.position(seen) {
            Some(index) if forgotten.entries => {
                self.runs[index].revision = self.runs[index].revision.max(seen.revision);
            }
            Some(_) => {}
            None => self.runs.push(Mark { changes: JournalPositions::default(), ..*seen }),
        }
        if forgotten.writes {
            self.reinstallation = None;
            for run in &mut self.runs {
                run.writes = u64::MAX;
            }
            let has_served = is_serving
                || self.unheard.contains(&witness)
                || self.rollback.is_some_and(|known| known.has_served);
            self.rollback = Some(Rollback { has_served });
        }
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    const WITNESS: NodeId = NodeId(Uuid::nil());
    const NOTHING: Forgotten = Forgotten { writes: false, entries: false };

    /// Has a process write `writes` times at a revision, and returns its mark.
    fn run(record: &mut ProgressRecord, process: u128, writes: u64, revision: u64) -> Mark {
        let instance = Instance(Uuid::from_u128(process));
        for step in 0..=writes {
            record.advance(instance, step > 0, (DiskId(Uuid::nil()), StateRevision(revision)));
        }
        record.current(instance).expect("the process has a run")
    }

    #[test]
    fn no_mark_that_was_stored_proves_a_rollback_after_any_number_of_restarts() {
        let mut record = ProgressRecord::default();
        let marks = Vec::from_iter((0..6 * RUNS_MAX as u64).map(|n| run(&mut record, (n / 2).into(), 1, n)));
        assert!(marks.iter().all(|mark| record.compare(mark) == NOTHING));
        assert_eq!(record.runs.len(), RUNS_MAX);
    }

    #[test]
    fn later_writes_and_restarts_do_not_hide_a_rollback() {
        let mut record = ProgressRecord::default();
        run(&mut record, 1, 5, 1);
        let mut image = record.clone();
        let lost = [run(&mut record, 1, 1, 1), run(&mut record, 2, 0, 2)];
        for process in 3..9 {
            assert!(lost.iter().all(|mark| image.compare(mark).writes));
            run(&mut image, process, 100, 100);
        }
    }

    #[test]
    fn each_restore_is_found_once() {
        let mut record = ProgressRecord::default();
        run(&mut record, 1, 5, 1);
        let image = record.clone();
        let lost = [run(&mut record, 1, 1, 1), run(&mut record, 1, 1, 1)];
        let mut restored = image.clone();
        restored.accept(&lost[0], WITNESS, false);
        assert_eq!(restored.rollback.take(), Some(Rollback { has_served: false }));
        assert_eq!(restored.compare(&lost[1]), NOTHING);
        assert!(image.compare(&run(&mut restored, 2, 0, 1)).writes);
    }

    #[test]
    fn lost_entries_leave_the_replicas_alone_and_hide_no_lost_writes() {
        let mut record = ProgressRecord::default();
        run(&mut record, 1, 5, 1);
        let mut image = record.clone();
        let idle = run(&mut record, 1, 0, 2);
        assert_eq!(image.compare(&idle), Forgotten { writes: false, entries: true });
        image.accept(&idle, WITNESS, false);
        assert_eq!((image.rollback, image.compare(&idle)), (None, NOTHING));
        assert!(image.compare(&run(&mut record, 1, 1, 2)).writes);
    }

    #[test]
    fn image_that_lacks_writes_may_lack_entries_that_no_mark_shows() {
        let mut record = ProgressRecord::default();
        run(&mut record, 1, 5, 1);
        let image = record.clone();
        assert_eq!(image.compare(&run(&mut record, 1, 1, 1)), Forgotten { writes: true, entries: true });
    }

    /// Returns the position of the only lane of a device.
    fn at(sequence: u64) -> JournalPositions {
        serde_json::from_value(serde_json::json!([[Uuid::nil(), 0, 1, sequence]])).expect("decode positions")
    }

    #[test]
    fn reinstalled_node_compares_its_devices_with_the_marks_from_before() {
        let earlier = run(&mut ProgressRecord { changes: at(7), ..ProgressRecord::default() }, 1, 5, 1);
        assert_eq!(ProgressRecord::replacement(1_000, at(7)).compare(&earlier), NOTHING);
        let mut restored = ProgressRecord::replacement(1_000, at(6));
        assert_eq!(restored.compare(&earlier), Forgotten { writes: true, entries: false });
        restored.accept(&earlier, WITNESS, false);
        assert_eq!(restored.compare(&earlier), NOTHING);
        assert_eq!(run(&mut restored, 2, 0, 1).run, 1_000);
    }

    #[test]
    fn later_marks_say_nothing_about_what_a_reinstalled_node_has_found() {
        let mut record = ProgressRecord { changes: at(9), ..ProgressRecord::replacement(1_000, at(7)) };
        let marks = Vec::from_iter((0..2 * RUNS_MAX as u128).map(|process| run(&mut record, process, 1, 1)));
        assert_eq!(record.compare(&marks[0]), NOTHING);
    }
}
