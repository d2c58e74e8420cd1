//! The tasks that run concurrently in one round of the simulation.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::World;
use ashlar_sim::random::Random;
use ashlar_store::{Blocks, Layer};
use futures_util::future::join_all;

use super::Outcome;
use super::model::{EXTENTS, Model};
use super::volume::{CHUNK, SimLane, Volume, write_values};
use crate::lane::blocks;
use crate::lane::fixture::Fixture;

/// What the tasks of a round share.
#[derive(Clone)]
pub(super) struct Workload {
    pub(super) fixture: Fixture,
    pub(super) lane: SimLane,
    pub(super) model: Rc<RefCell<Model>>,
    pub(super) running: Rc<Cell<u32>>,
    pub(super) failure: Rc<RefCell<Outcome>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Write,
    Zero,
    Erase,
    Read,
}

impl Workload {
    /// Starts a writer for each extent of each head, a reader and reclamation for each volume, and checkpoints.
    pub(super) fn start(&self, random: &mut Random) {
        let volumes =
            Vec::from_iter(self.model.borrow().volumes.iter().map(|(number, all)| (*number, all.is_live())));
        for (number, is_live) in volumes {
            if is_live {
                for index in 0..EXTENTS {
                    self.spawn(random, async move |this, random| {
                        this.update_head(number, index, random).await
                    });
                }
            }
            self.spawn(random, async move |this, random| this.read_snapshots(number, random).await);
            if !random.one_in(3) {
                self.spawn(random, async move |this, random| this.reclaim(number, random).await);
            }
        }
        self.spawn(random, async |this, random| {
            for _ in 0..random.below(4) {
                this.pause(random).await;
                this.lane.request_checkpoint();
            }
            Ok(())
        });
    }

    fn spawn(&self, random: &mut Random, task: impl AsyncFnOnce(&Self, &mut Random) -> Outcome + 'static) {
        let this = self.clone();
        let mut random = random.fork();
        self.running.update(|count| count + 1);
        self.fixture.world().spawn(async move {
            if let Err(error) = task(&this, &mut random).await {
                *this.failure.borrow_mut() = Err(error);
            }
            this.running.update(|count| count - 1);
        });
    }

    async fn pause(&self, random: &mut Random) {
        let micros_max = if self.lane.is_volatile() { 10_000 } else { 500 };
        self.fixture.world().sleep(Duration::from_micros(random.below(micros_max))).await;
    }

    fn volume(&self, number: usize) -> Volume {
        self.model.borrow().volumes[&number].volume.clone()
    }

    async fn reclaim(&self, number: usize, random: &mut Random) -> Outcome {
        let mut volume = self.volume(number);
        if random.one_in(4) {
            volume.retention = self.model.borrow().volumes[&number].stale.clone();
        }
        self.pause(random).await;
        volume.reclaim(&self.lane).await?;
        Ok(())
    }

    async fn read_snapshots(&self, number: usize, random: &mut Random) -> Outcome {
        let snapshots = Vec::from_iter(self.volume(number).retention.snapshots);
        let window = self.model.borrow().window;
        if snapshots.is_empty() {
            return Ok(());
        }
        for _ in 0..12 {
            let index = random.below(EXTENTS.into()) as u32;
            self.read(number, *random.pick(&snapshots), index, range_within(0, window, random)).await?;
        }
        Ok(())
    }

    async fn read(&self, number: usize, view: Layer, index: u32, blocks: Blocks) -> Outcome {
        let read = self.volume(number).read(&self.lane, view, index, blocks).await;
        self.model.borrow().check_read(number, view, index, blocks, read)
    }

    /// Issues batches of requests that do not overlap.
    async fn update_head(&self, number: usize, index: u32, random: &mut Random) -> Outcome {
        use Operation::{Erase, Read, Write, Zero};
        let window = self.model.borrow().window;
        let erase = if self.model.borrow().has_erasures { Erase } else { Zero };
        for _ in 0..random.below(10 + u64::from(window) / 16) {
            if random.one_in(u64::from(window)) {
                self.execute(number, index, *random.pick(&[Zero, Zero, erase]), Blocks::ALL).await?;
            }
            let parts = random.between(1, 3) as u32;
            let requests = Vec::from_iter((0..parts).map(|part| {
                let operation = *random.pick(&[Write, Write, Write, Write, Write, Zero, erase, Read, Read]);
                self.execute(
                    number,
                    index,
                    operation,
                    range_within(part * (window / parts), window / parts, random),
                )
            }));
            join_all(requests).await.into_iter().collect::<Outcome>()?;
            if random.one_in(8) {
                self.pause(random).await;
            }
        }
        Ok(())
    }

    async fn execute(&self, number: usize, index: u32, operation: Operation, blocks: Blocks) -> Outcome {
        let volume = self.volume(number);
        let lane = &self.lane;
        if operation == Operation::Read {
            return self.read(number, volume.head(), index, blocks).await;
        }
        let delta = volume.delta(volume.head());
        let change = volume.change(&self.fixture, lane, index).await;
        let (positions, values) = self.expect(number, index, operation, blocks);
        match operation {
            Operation::Write => write_values(&self.fixture, lane, delta, change, blocks, &values).await?,
            Operation::Zero => lane.zero_layer(delta, change, blocks).await?,
            _ => lane.erase_layer(delta, change, blocks).await?,
        }
        if !lane.is_volatile() {
            let mut model = self.model.borrow_mut();
            model.get(number).unflushed.retain(|position, _| !positions.contains(position));
            model.get(number).uncommitted.push(change.version);
        }
        Ok(())
    }

    /// Applies a change to the model, and returns its positions and their new values.
    fn expect(
        &self,
        number: usize,
        index: u32,
        operation: Operation,
        blocks: Blocks,
    ) -> (std::ops::Range<usize>, Vec<u64>) {
        let mut model = self.model.borrow_mut();
        let positions = model.positions(index, blocks);
        let values = Vec::from_iter(positions.clone().map(|position| match operation {
            Operation::Write => model.new_value(number),
            Operation::Zero => 0,
            _ => model.inherited(number, position),
        }));
        let expected = model.get(number);
        // A discard takes one cell, and an erasure rarely splits more than two ranges.
        expected.discards += if operation == Operation::Write { 0 } else { 2 };
        let head = expected.views.get_mut(&expected.volume.head()).expect("the head exists");
        for (position, value) in positions.clone().zip(&values) {
            let old = std::mem::replace(&mut head[position], *value);
            expected.unflushed.entry(position).or_default().push(old);
        }
        (positions, values)
    }
}

/// Returns a random request within `count` blocks from `first`.
fn range_within(first: u32, count: u32, random: &mut Random) -> Blocks {
    let longest = if random.one_in(3) { 2 } else { count.min(CHUNK) };
    let length = random.between(1, longest.into()) as u32;
    blocks(first + random.between(0, (count - length).into()) as u32, length)
}
