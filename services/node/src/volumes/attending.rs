//! Devices come and go while the node runs: those that fail or vanish are let go, those that return or are new are
//! taken up, and what was on one that stays away is rebuilt on others (PROTOCOL R4, S18).
//!
//! Letting go ends everything that refers to a device. Only then can it be held again, and only then is it certain that
//! nothing of before is still in flight on it. So a device that returns is treated as if the node had just started.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Weak;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_reactor::world::AnyDevice;
use ashlar_store::SegmentId;
use uuid::Uuid;

use super::devices::{self, Device, Reach};
use super::engine::{Engine, EngineError, Stage};
use super::lanes::Usable;
use super::placement::Map;
use super::records::{Needed, WrittenOff};
use super::{lanes, part, records};
use crate::config::Name;
use crate::state::{DeviceState, Presence};

/// How often devices are looked at. A dead one is noticed within 5 s: this, and the time that an answer may take.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// How long a device that is back may take to forget a segment.
const FREED_MAX: Duration = Duration::from_secs(30);

/// How long a device that is let go may keep its requests before others are attended to.
const SUSPENDED_MAX: Duration = Duration::from_secs(5);

/// Every how many looks devices that are away are looked for everywhere.
const LOOKS_EVERYWHERE: u64 = 10;

/// Shortest time after which a device that failed is taken up again, and longest: it doubles with each failure.
const REST: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));

/// From when on a device counts as nearly full.
const NEARLY_FULL_PERCENT: u64 = 90;

/// What is remembered from one look to the next.
#[derive(Debug, Default)]
struct Memory {
    looks: u64,
    /// What was told of places that are not usable.
    told: BTreeMap<PathBuf, String>,
    /// Devices that failed: since when, and for how long they are left alone.
    resting: BTreeMap<Uuid, (tokio::time::Instant, Duration)>,
    /// Why missing devices were not given up.
    needed: BTreeMap<Uuid, Needed>,
    /// Devices of which it was told that they are nearly full.
    nearly_full: BTreeSet<String>,
}

impl Memory {
    /// Leaves a device alone for a while, each time longer.
    fn let_rest(&mut self, device: Uuid) {
        let rest = self.resting.get(&device).map_or(REST.0, |(_, rest)| (*rest * 2).min(REST.1));
        self.resting.insert(device, (tokio::time::Instant::now(), rest));
    }
}

/// Seconds since 1970.
pub(super) fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Attends to the devices until the node stops.
pub(super) async fn attend(engine: Weak<Engine>) {
    let mut memory = Memory::default();
    loop {
        tokio::time::sleep(LOOK_AGAIN).await;
        let Some(engine) = engine.upgrade() else { return };
        if let Err(error) = engine.look(&mut memory).await {
            // Also what a node that stops answers; otherwise the next look shows it again.
            tracing::debug!(%error, "devices were not looked after");
        }
    }
}

impl Engine {
    async fn look(&self, memory: &mut Memory) -> Result<(), EngineError> {
        for (device, why) in self.failed().await {
            memory.let_rest(device);
            let place = self.devices().get(&device).map(|device| device.place.clone()).unwrap_or_default();
            tracing::error!(%device, place = %place.display(), why, "a device failed; volumes go on without it");
            self.let_go(device, why).await?;
        }
        let names: Vec<Name> = self.pools().keys().cloned().collect();
        let mut owner = self.keeper.change(move |state| records::owner(state, names)).await?;
        let used = self.devices();
        let used: BTreeMap<_, _> = used.into_iter().map(|(id, device)| (id, device.place)).collect();
        let resting = memory.resting.iter().filter(|(_, (since, rest))| since.elapsed() < *rest);
        owner.resting = resting.map(|(id, _)| *id).collect();
        memory.looks += 1;
        let reach = match memory.looks % LOOKS_EVERYWHERE {
            0 => Reach::Everywhere,
            _ => Reach::Configured,
        };
        if reach == Reach::Everywhere {
            self.tell_of_space(&mut memory.nearly_full).await?;
        }
        let places = self.places()?;
        let back = devices::returned(&self.cores, &places, &owner, &used, reach, &mut memory.told).await;
        if !back.is_empty() {
            let came: Vec<Uuid> = back.iter().map(|device| device.superblock.device.0).collect();
            self.take_up(back).await?;
            let used = self.devices();
            came.into_iter().filter(|id| !used.contains_key(id)).for_each(|id| memory.let_rest(id));
            self.tell_of_devices();
        } else if !self.came_up.lock().is_empty() {
            self.tell_volumes(&mut *self.map.lock().await).await?;
            self.free_deleted().await?;
            self.tell_of_devices();
        }
        self.rebuild(memory).await
    }

    /// Warns once when a device gets nearly full: thin volumes may ask for more than there is.
    async fn tell_of_space(&self, told: &mut BTreeSet<String>) -> Result<(), EngineError> {
        for device in self.device_statuses().await? {
            let all = device.used_bytes + device.free_bytes;
            if device.used_bytes < all / 100 * NEARLY_FULL_PERCENT {
                told.remove(&device.id);
            } else if all > 0 && told.insert(device.id.clone()) {
                let (pool, free) = (&device.pool, device.free_bytes);
                tracing::warn!(device = device.id, %pool, free_bytes = free, "a device is nearly full");
            }
        }
        Ok(())
    }

    /// Devices that do not do their work any more, and why.
    async fn failed(&self) -> Vec<(Uuid, String)> {
        let devices = self.devices();
        let looks = devices.into_iter().map(|(id, device)| async move {
            let why = match self.shrunk(&device).await {
                Some(why) => Some(why),
                None => self.silent(id).await,
            };
            why.map(|why| (id, why))
        });
        futures_util::future::join_all(looks).await.into_iter().flatten().collect()
    }

    /// The device has become smaller, or has gone.
    async fn shrunk(&self, device: &Device) -> Option<String> {
        let AnyDevice::File(held) = device.device.clone() else { return None };
        let expected = device.superblock.layout.device_blocks() * ashlar_io::BLOCK_BYTES as u64;
        let asked = tokio::task::spawn_blocking(move || (held.is_in_place(), held.present_bytes()));
        let (in_place, bytes) = asked.await.ok()?;
        match bytes {
            _ if !in_place => Some("its file was deleted or moved".to_owned()),
            Ok(bytes) if bytes >= expected => None,
            Ok(bytes) => Some(format!("it has {bytes} bytes left of {expected}")),
            Err(error) => Some(error.to_string()),
        }
    }

    /// A lane of the device has stopped, or the device does not answer.
    async fn silent(&self, device: Uuid) -> Option<String> {
        let each = self.cores.ids().map(|core| self.cores.run_on(core, move || part::probe(device)));
        let answers = futures_util::future::join_all(each.collect::<Vec<_>>()).await;
        answers.into_iter().find_map(|answer| answer.ok().flatten())
    }

    /// Stops a device's lanes on all cores.
    async fn stop_lanes(&self, device: Uuid, why: &str) -> Result<(), EngineError> {
        let each = self.cores.ids().map(|core| {
            let why = why.to_owned();
            self.cores.run_on(core, move || part::stop_lanes(device, why))
        });
        for given_up in futures_util::future::join_all(each.collect::<Vec<_>>()).await {
            given_up?;
        }
        Ok(())
    }

    /// Ends everything that refers to a device.
    pub(super) async fn let_go(&self, device: Uuid, why: String) -> Result<(), EngineError> {
        // First: who has the map may wait for just this device.
        self.stop_lanes(device, &why).await?;
        let mut map = self.map.lock().await;
        map.devices.remove(&device);
        // Volumes that wait for it say so at once.
        self.use_devices(|devices| devices.remove(&device));
        let each = self.cores.ids().map(|core| {
            let why = why.clone();
            self.cores.run_on(core, move || part::let_go(device, why))
        });
        let mut waiting = BTreeSet::new();
        for last in futures_util::future::join_all(each.collect::<Vec<_>>()).await {
            waiting.extend(last?);
        }
        for volume in &waiting {
            tracing::error!(%volume, %device, "a volume waits for its last device");
        }
        // A device that hangs keeps its requests for as long as it likes. Nothing else waits for them: until they have
        // ended the device cannot be taken up again, and without it none of these volumes can be opened.
        let suspended =
            futures_util::future::join_all(waiting.into_iter().map(|volume| self.suspend(volume)));
        if tokio::time::timeout(SUSPENDED_MAX, suspended).await.is_err() {
            tracing::warn!(%device, "requests on the device have not ended");
        }
        self.note_fault(device, None);
        self.remember_devices(Vec::new()).await
    }

    /// Opens what is on these devices, and gives it to the volumes that it belongs to.
    pub(super) async fn take_up(&self, devices: Vec<Device>) -> Result<(), EngineError> {
        if devices.is_empty() {
            return self.remember_devices(devices).await;
        }
        let mut map = self.map.lock().await;
        let open: u64 = map.devices.values().map(|device| u64::from(device.lanes)).sum();
        let new: u64 = devices.iter().map(|device| u64::from(device.superblock.layout.lanes())).sum();
        let config = lanes::config(open + new);
        for device in &devices {
            let id = device.superblock.device;
            if device.is_volatile() && !self.volatile {
                tracing::error!(
                    device = %id, place = %device.place.display(),
                    "a device with a volatile cache is not used: hosts were told that there is none; restart the node"
                );
                continue;
            }
            let fault = match lanes::open(&self.cores, device, config, &mut map).await? {
                Usable::Not(why) => Some(why),
                usable => {
                    self.use_devices(|used| used.insert(id.0, device.clone()));
                    self.came_up.lock().push(device.clone());
                    if let Err(error) = self.delete_written_off(&mut map, id.0).await {
                        tracing::warn!(device = %id, %error, "what others have instead is not deleted yet");
                        // As it says: nothing new may come there.
                        map.devices.get_mut(&id.0).into_iter().for_each(|room| room.whole = false);
                    }
                    match usable {
                        Usable::Partly(why) => Some(why),
                        _ => None,
                    }
                }
            };
            self.note_fault(id.0, fault);
        }
        self.tell_volumes(&mut map).await?;
        drop(map);
        self.free_deleted().await
    }

    /// Gives volumes what is there for them since devices came. What fails here is done again at the next look.
    async fn tell_volumes(&self, map: &mut Map) -> Result<(), EngineError> {
        let devices = self.came_up.lock().clone();
        self.remember_devices(devices).await?;
        for volume in self.served(Stage::Waits) {
            if let Err(error) = self.bring_up(map, volume).await {
                tracing::warn!(%volume, %error, "a volume goes on waiting");
            }
        }
        let present = map.present();
        self.keeper.change(move |state| records::equip(state, &present)).await?;
        for volume in self.served(Stage::Open) {
            self.complete(map, volume).await?;
        }
        self.came_up.lock().clear();
        Ok(())
    }

    /// Deletes on a device that is back what others of its pool have instead, or are about to get.
    async fn delete_written_off(&self, map: &mut Map, device: Uuid) -> Result<(), EngineError> {
        let Some(written_off) = self.keeper.state()?.written_off.get(&device).cloned() else { return Ok(()) };
        let mut is_whole = map.devices.get(&device).is_some_and(|room| room.whole);
        for (volume, index) in written_off {
            map.forget_on(device, SegmentId { volume, index });
            // Nobody else would notice that it hangs.
            let freed = match tokio::time::timeout(FREED_MAX, self.free(device, volume, Some(index))).await {
                Ok(freed) => freed?,
                Err(_) => {
                    let why = format!("it did not answer for {} s", FREED_MAX.as_secs());
                    // The rest fails at once.
                    self.stop_lanes(device, &why).await?;
                    Err(why)
                }
            };
            if let Err(error) = freed {
                tracing::warn!(%volume, %device, error, "what was rebuilt elsewhere is not deleted yet");
                is_whole = false;
            }
        }
        if is_whole {
            self.keeper.change(move |state| state.written_off.remove(&device)).await?;
        } else if let Some(room) = map.devices.get_mut(&device) {
            // Nothing new may come where something old could be taken for it.
            room.whole = false;
        }
        Ok(())
    }

    /// Rebuilds some of what a missing device holds on the others of its pool; the rest it keeps.
    pub(super) async fn write_off(&self, device: Uuid, written_off: WrittenOff) -> Result<(), EngineError> {
        let mut map = self.map.lock().await;
        if self.devices().contains_key(&device) {
            return Err(EngineError::DeviceUsed(device));
        }
        let present = map.present();
        let segments =
            self.keeper.change(move |state| records::write_off(state, device, &written_off, &present));
        let segments = segments.await??;
        tracing::warn!(
            %device, segments = segments.len(),
            "what a missing device held is rebuilt on others of its pool, but for the only copies"
        );
        segments.into_iter().for_each(|(volume, index)| map.forget_on(device, SegmentId { volume, index }));
        Ok(())
    }

    /// Gives the replicas of an open volume what is there for them now.
    async fn complete(&self, map: &mut Map, id: Uuid) -> Result<(), EngineError> {
        let state = self.keeper.state()?;
        let Some(volume) = state.volumes.get(&id) else { return Ok(()) };
        let (plans, _) = self.plan(id, volume, map);
        for (core, plan) in plans {
            let added = self.cores.run_on(core, move || async move {
                part::add_peers(id, plan).await.map_err(|error| error.to_string())
            });
            if let Err(error) = added.await? {
                tracing::error!(volume = %volume.name, %core, error, "a replica cannot be used");
            }
        }
        Ok(())
    }

    /// Notes which devices there are; `new` are there since now.
    async fn remember_devices(&self, new: Vec<Device>) -> Result<(), EngineError> {
        let here: BTreeSet<Uuid> = self.devices().into_keys().collect();
        let noted = self.keeper.change(move |state| {
            for device in new.iter().filter(|device| here.contains(&device.superblock.device.0)) {
                // What is in memory never returns.
                if matches!(device.device, AnyDevice::File(_)) {
                    let superblock = &device.superblock;
                    records::found(state, superblock.device.0, superblock.pool, &device.place);
                }
            }
            records::missing(state, &here, now_s());
        });
        Ok(noted.await?)
    }

    /// Devices that have been missing for long, or in whose place there is another.
    pub(super) fn overdue(&self) -> Result<Vec<Uuid>, EngineError> {
        let Some(after) = self.rebuild_after else { return Ok(Vec::new()) };
        let places: BTreeSet<PathBuf> = self.devices().into_values().map(|device| device.place).collect();
        let now_s = now_s();
        let is_overdue = |device: &DeviceState| match device.presence {
            Presence::Missing { since_s } => {
                // The system's clock may be set while the node starts, and devices may be late.
                let is_long =
                    now_s.saturating_sub(since_s) >= after.as_secs() && self.started.elapsed() >= after;
                places.contains(&device.place) || is_long
            }
            Presence::Here | Presence::GivenUp | Presence::Retired => false,
        };
        let state = self.keeper.state()?;
        Ok(state.devices.iter().filter(|(_, device)| is_overdue(device)).map(|(id, _)| *id).collect())
    }

    /// Gives up those of them that hold nothing of the cluster, which is asked about the others.
    async fn rebuild(&self, memory: &mut Memory) -> Result<(), EngineError> {
        let state = self.keeper.state()?;
        for id in self.overdue()? {
            if !records::held_on(&state, id).is_empty() {
                continue;
            }
            match self.give_up(id).await {
                Err(EngineError::Needed(needed)) => {
                    if memory.needed.get(&id) != Some(&needed) {
                        tracing::warn!(device = %id, why = %needed, "a missing device is not given up");
                        memory.needed.insert(id, needed);
                    }
                }
                outcome => outcome?,
            }
        }
        Ok(())
    }

    /// A pool has another device that could take what this one held.
    pub(super) async fn has_other(&self, pool: Uuid, device: Uuid) -> bool {
        let present = self.map.lock().await.present();
        present.get(&pool).is_some_and(|others| others.iter().any(|other| *other != device))
    }

    /// Gives up a missing device: what it held is rebuilt on the others of its pool, and it never returns with it.
    ///
    /// # Errors
    /// It is in use, not known, or cannot be done without.
    pub async fn give_up(&self, id: Uuid) -> Result<(), EngineError> {
        self.do_without(id, None).await
    }

    /// The same, if the cluster counts on what it held no more.
    pub(super) async fn do_without(
        &self,
        id: Uuid,
        written_off: Option<WrittenOff>,
    ) -> Result<(), EngineError> {
        let mut map = self.map.lock().await;
        if self.devices().contains_key(&id) {
            return Err(EngineError::DeviceUsed(id));
        }
        let (present, open) = (map.present(), self.served(Stage::Open));
        let given_up = self.keeper.change(move |state| {
            let device = state.devices.get(&id).filter(|device| !device.presence.has_left());
            let place = device.map(|device| device.place.clone()).ok_or(EngineError::UnknownDevice(id))?;
            Ok((place, records::give_up(state, id, (&present, &open), written_off.as_ref())?))
        });
        let (place, volumes) = given_up.await?.map_err(|error: EngineError| error)?;
        tracing::warn!(
            device = %id, place = %place.display(), volumes = volumes.len(),
            "a missing device is given up; what it held is rebuilt on others of its pool"
        );
        map.forget(id);
        for volume in self.served(Stage::Open).intersection(&volumes) {
            self.complete(&mut map, *volume).await?;
        }
        Ok(())
    }
}
