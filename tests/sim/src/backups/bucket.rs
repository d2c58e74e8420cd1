//! An object store whose requests are slow, fail before or after their effect, and outlive their senders.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::rc::Rc;
use std::time::Duration;

use ashlar_backup::{BackupError, Bucket, StoredObject};
use ashlar_io::World;
use ashlar_sim::Random;

use super::store::{Fault, RunListing};
use crate::cluster::Cluster;
use crate::rpc::{run_in, wait_until};

/// The longest time that a request takes.
const LATENCY_MAX: Duration = Duration::from_secs(3);

impl Cluster {
    /// Starts a random fault of the store, which ends by itself.
    pub(crate) fn disturb_bucket(&self, random: &mut Random) {
        let outage = *random.pick(&[Fault::Unreachable, Fault::Denied, Fault::Full]);
        let fault = *random.pick(&[outage, Fault::Slow, Fault::Flaky]);
        let duration = Duration::from_millis(random.below(8_000));
        self.simulation.note(format!("bucket: {fault:?} for {duration:?}"));
        self.backups.store.fault.set(Some((fault, self.world.now() + duration)));
    }

    /// Ends the fault of the store, and waits for the requests that it has delayed.
    pub(super) async fn heal_bucket(&self) {
        self.backups.store.fault.take();
        self.world.sleep(LATENCY_MAX).await;
    }

    /// Stores an object, or deletes it if `bytes` is `None`.
    fn change_object(&self, name: &str, bytes: Option<Vec<u8>>) {
        self.simulation.note(format!("bucket: {} {name}", if bytes.is_some() { "put" } else { "delete" }));
        let mut objects = self.backups.store.objects.borrow_mut();
        if self.backups.store.originals.borrow().get(name).or(objects.get(name)) != bytes.as_ref()
            && let Some(backup) = self.backups.model.borrow().user_of(name)
        {
            self.simulation
                .fail(format!("object {name} of backup {backup} was deleted or replaced (B2, B4)"));
        }
        match bytes {
            Some(bytes) => objects.insert(name.to_owned(), bytes),
            None => objects.remove(name),
        };
    }
}

/// A connection to the store.
pub(crate) struct SimBucket {
    pub(super) cluster: Rc<Cluster>,
    /// Set for a checker, whose requests neither wait, fail nor see damage. Receives the names that it reads.
    pub(super) reads: Option<Rc<RefCell<BTreeSet<String>>>>,
}

/// A full store refuses only puts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestKind {
    Put,
    Other,
}

impl SimBucket {
    async fn request<T: 'static>(
        &self,
        kind: RequestKind,
        effect: impl FnOnce(&Cluster) -> T + 'static,
    ) -> Result<T, BackupError> {
        let cluster = Rc::clone(&self.cluster);
        let store = &self.cluster.backups.store;
        let world = &self.cluster.world;
        if self.reads.is_some() {
            return Ok(effect(&cluster));
        }
        store.requests.update(|requests| requests + 1);
        let fault = match store.fault.get() {
            Some((fault, end)) if world.now() < end => Some(fault),
            _ => None,
        };
        let mut random = cluster.simulation.random();
        let cause = || "injected fault".to_owned();
        let error = match fault {
            Some(Fault::Unreachable) => Some(BackupError::Unreachable(cause())),
            Some(Fault::Denied) => Some(BackupError::Denied(cause())),
            Some(Fault::Full) if kind == RequestKind::Put => Some(BackupError::Full(cause())),
            Some(Fault::Flaky) if random.one_in(4) => Some(BackupError::Unreachable(cause())),
            _ => None,
        };
        let is_late = fault == Some(Fault::Flaky) && error.is_some();
        let is_slow = is_late || (fault == Some(Fault::Slow) && random.one_in(3));
        let max_us = if is_slow { LATENCY_MAX.as_micros() as u64 } else { 20_000 };
        let latency = Duration::from_micros(random.below(max_us));
        let apply = async move {
            cluster.world.sleep(latency).await;
            effect(&cluster)
        };
        let Some(error) = error else {
            return run_in(world, apply).await.ok_or_else(|| BackupError::Unreachable(cause()));
        };
        // The request takes effect although its sender gets an error.
        let _late = if is_late { Some(run_in(world, apply)) } else { None };
        self.cluster.simulation.cover("failed requests to a backup target");
        world.sleep(Duration::from_millis(1)).await;
        Err(error)
    }
}

impl Bucket for SimBucket {
    async fn put(&self, name: &str, bytes: Vec<u8>) -> Result<(), BackupError> {
        let listing = &self.cluster.backups.store.run_listing;
        if listing.get() == RunListing::AwaitsIndex && name.ends_with("/index") {
            listing.set(RunListing::HoldNext);
        }
        let name = name.to_owned();
        self.request(RequestKind::Put, move |cluster| cluster.change_object(&name, Some(bytes))).await
    }

    async fn get(&self, name: &str) -> Result<Vec<u8>, BackupError> {
        let name = name.to_owned();
        if let Some(reads) = &self.reads {
            reads.borrow_mut().insert(name.clone());
            if let Some(original) = self.cluster.backups.store.originals.borrow().get(&name) {
                return Ok(original.clone());
            }
        }
        let get = move |cluster: &Cluster| {
            cluster.backups.store.objects.borrow().get(&name).cloned().ok_or(BackupError::Missing(name))
        };
        self.request(RequestKind::Other, get).await?
    }

    async fn list(&self, directory: &str) -> Result<Vec<String>, BackupError> {
        let directory = directory.to_owned();
        let list = move |cluster: &Cluster| {
            let names = cluster.backups.store.below(&directory).into_iter();
            let entries =
                names.filter_map(|name| Some(name[directory.len() + 1..].split('/').next()?.to_owned()));
            BTreeSet::from_iter(entries).into_iter().rev().collect()
        };
        self.request(RequestKind::Other, list).await
    }

    async fn list_objects(&self, directory: &str) -> Result<Vec<StoredObject>, BackupError> {
        let listing = &self.cluster.backups.store.run_listing;
        if listing.get() == RunListing::HoldNext && directory.contains("/runs") && self.reads.is_none() {
            listing.set(RunListing::Held);
            wait_until(&self.cluster.world, || listing.get() == RunListing::Free).await;
        }
        let prefix = format!("{directory}/");
        let list = move |cluster: &Cluster| {
            let objects = cluster.backups.store.objects.borrow();
            let below = objects.iter().rev().filter_map(|(name, bytes)| {
                Some(StoredObject { name: name.strip_prefix(&prefix)?.to_owned(), bytes: bytes.len() as u64 })
            });
            below.collect()
        };
        self.request(RequestKind::Other, list).await
    }

    async fn delete(&self, name: &str) -> Result<(), BackupError> {
        let name = name.to_owned();
        self.request(RequestKind::Other, move |cluster| cluster.change_object(&name, None)).await
    }

    async fn delete_directory(&self, directory: &str) -> Result<(), BackupError> {
        let directory = directory.to_owned();
        for name in
            self.request(RequestKind::Other, move |cluster| cluster.backups.store.below(&directory)).await?
        {
            self.delete(&name).await?;
        }
        Ok(())
    }

    /// The latency of a request does not depend on its size.
    fn limit_bandwidth(&self, _: Option<NonZeroU64>) {}

    async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, BackupError> + Send + 'static,
    ) -> Result<T, BackupError> {
        work()
    }
}
