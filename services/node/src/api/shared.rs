//! Volumes of the cluster, as the API shows them: what was decided about them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::apply::COPIES_MAX;
use ashlar_control::ids::{PoolId, VolumeId};
use ashlar_control::scheduler::Domain;
use ashlar_control::state::{self, Adoption, BlockSize, Format, State};
use ashlar_control_server::ControlPlane;
use ashlar_control_server::changing::Changes;
use ashlar_control_server::volumes::{ANY_HOST, Access, NewVolume, called_so, newest_on, subsystem};
use ashlar_nvme::ids::Nqn;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{CreateVolumeRequest, RecordFormatRequest, Replica, Volume, VolumeHealth};
use tonic::Status;

use super::Api;
use crate::cluster::discovery::exporters;
use crate::config::{Name, check_topology};
use ashlar_replication::layout::{SEGMENT_BYTES, SHARDS_PER_SEGMENT};

/// How long whoever only wants to find a volume waits for a quorum.
const QUORUM_MAX: Duration = Duration::from_secs(3);

/// Copies of a volume of which nobody said how many.
const COPIES: u32 = 2;

impl Api {
    pub(super) fn plane(&self) -> Result<&Arc<ControlPlane>, Status> {
        self.plane.as_ref().ok_or_else(|| {
            Reason::NotInCluster
                .status("this node takes part in no cluster: its configuration has no [cluster]")
        })
    }

    /// The node's part in a cluster, if it is in one.
    fn inside(&self) -> Option<&Arc<ControlPlane>> {
        self.plane.as_ref().filter(|plane| !plane.is_outside())
    }

    /// What was decided about all of them, as far as this node knows. None if it is in no cluster.
    pub(super) async fn shared(&self) -> Result<Vec<Volume>, Status> {
        let Some(plane) = self.inside() else { return Ok(Vec::new()) };
        let all = |state: &State| {
            let decided = state.volumes.keys().chain(state.adopting.keys());
            decided.filter_map(|id| find(state, *id)).collect::<Vec<_>>()
        };
        plane.look(all).await
    }

    async fn find(&self, called: &str) -> Result<VolumeId, Status> {
        let Some(plane) = self.inside() else { return Err(no_volume(called)) };
        if let Some(id) = plane.volume(called).await? {
            return Ok(id);
        }
        // Whoever hears that there is no such volume may take it that nobody can write there any more.
        let silent = plane.look(State::yet_to_tell).await?;
        if silent.is_empty() {
            return Err(no_volume(called));
        }
        let names = Vec::from_iter(silent).join(", ");
        Err(Reason::NotReady.status(format!(
            "volume {called} is not known yet: the control plane has lost data, and waits for what these nodes know: \
             {names}. Those that are lost for good are given up by `ashlar node lost`"
        )))
    }

    /// A volume that can be changed.
    pub(super) async fn decided(&self, called: &str) -> Result<VolumeId, Status> {
        let id = self.find(called).await?;
        let undecided = move |state: &State| state.adopting.get(&id).map(|one| obstacle(state, id, one));
        match self.plane()?.look(undecided).await? {
            Some(why) => {
                Err(Reason::NotReady.status(format!("volume {called} cannot be changed yet: {why}")))
            }
            None => Ok(id),
        }
    }

    pub(super) async fn get(&self, id: VolumeId) -> Result<Volume, Status> {
        let volume = self.plane()?.read(move |state| find(state, id)).await?;
        Ok(self.described(volume.ok_or_else(|| no_volume(&id.to_string()))?).await)
    }

    /// A volume with what the node that serves it knows.
    async fn described(&self, mut volume: Volume) -> Volume {
        self.describe(std::slice::from_mut(&mut volume)).await;
        volume
    }

    /// A volume. If no quorum answers, and `is_urgent`, what is known here will do: whoever wants to reach it finds it.
    /// That it is not known here means nothing.
    pub(super) async fn shared_volume(&self, called: &str, is_urgent: bool) -> Result<Volume, Status> {
        let asked = async { self.get(self.find(called).await?).await };
        if !is_urgent {
            return asked.await;
        }
        let late = |_| Err(Reason::NoLeader.status("no quorum of the control plane answers"));
        let answer = tokio::time::timeout(QUORUM_MAX, asked).await.unwrap_or_else(late);
        let Err(refused) = answer else { return answer };
        if Reason::of(&refused) != Some(Reason::NoLeader) {
            return Err(refused);
        }
        let wanted = called.to_owned();
        let known = self.plane()?.look(move |state| find(state, called_so(state, &wanted)?)).await?;
        Ok(self.described(known.ok_or(refused)?).await)
    }

    pub(super) async fn delete_shared(&self, called: &str) -> Result<(), Status> {
        let id = self.find(called).await?;
        self.plane()?.delete_volume(id).await
    }

    pub(super) async fn create_shared(&self, asked: CreateVolumeRequest) -> Result<Volume, Status> {
        let plane = self.plane()?;
        self.get(plane.create_volume(&wanted(asked)?).await?).await
    }

    pub(super) async fn check_shared(&self, asked: CreateVolumeRequest) -> Result<Volume, Status> {
        let volume = self.plane()?.try_volume(wanted(asked)?, find).await?.unwrap_or_default();
        let (name, uid, subsystem_nqn, reason) = Default::default();
        Ok(Volume { name, uid, subsystem_nqn, reason, ..volume })
    }

    pub(super) async fn update_shared(
        &self,
        called: &str,
        wanted: &Volume,
        mask: &[String],
    ) -> Result<Volume, Status> {
        let (plane, id) = (self.plane()?, self.decided(called).await?);
        let before = self.get(id).await?;
        let (mut nqns, mut any, mut changes) = (&before.host_nqns, before.allow_any_host, Changes::default());
        for path in mask {
            match path.as_str() {
                "size_bytes" if wanted.size_bytes == before.size_bytes => {}
                "size_bytes" => changes.bytes = Some(wanted.size_bytes),
                "copies" => changes.copies = Some(wanted.copies),
                "class" => changes.class = Some(class(&wanted.class)?),
                "catch_up_limit" => changes.catch_up_limit = Some(NonZeroU64::new(wanted.catch_up_limit)),
                "host_nqns" => nqns = &wanted.host_nqns,
                "allow_any_host" => any = wanted.allow_any_host,
                other => return Err(invalid(format!("update_mask: {other} cannot be changed"))),
            }
        }
        if (nqns, any) != (&before.host_nqns, before.allow_any_host) {
            changes.hosts = Some(hosts(nqns, any)?);
        }
        plane.change_volume(id, changes).await?;
        if mask.iter().any(|path| ["host_nqns", "allow_any_host"].contains(&path.as_str())) && !any {
            self.see_off_others(id, before.allow_any_host).await?;
        }
        self.get(id).await
    }

    pub(super) async fn recover_shared(&self, called: &str, node: &str) -> Result<(), Status> {
        self.plane()?.recover_volume(self.find(called).await?, node).await
    }

    pub(super) async fn change_host(
        &self,
        called: &str,
        nqn: &str,
        access: Access,
    ) -> Result<Volume, Status> {
        Nqn::parse(nqn).map_err(|error| invalid(format!("host_nqn: {nqn:?}: {error}")))?;
        let id = self.decided(called).await?;
        let (api, nqn) = (self.clone(), nqn.to_owned());
        // Also if nobody waits for it any more: nobody else would see a host off.
        let changed = ashlar_telemetry::grpc::run_to_completion(async move {
            api.plane()?.change_host(id, nqn.clone(), access).await?;
            if access == Access::Revoked {
                api.see_off(id, &nqn).await?;
                api.plane()?.forget_host(id, nqn).await?;
            }
            api.get(id).await
        });
        changed.await?
    }

    pub(super) async fn record_shared(&self, called: &str, asked: RecordFormatRequest) -> Result<(), Status> {
        let format = Format { filesystem: asked.filesystem, is_done: asked.done };
        self.plane()?.record_format(self.decided(called).await?, asked.host_nqn, format).await
    }

    pub(super) async fn move_shared(&self, called: &str, node: &str) -> Result<(), Status> {
        self.plane()?.move_volume(self.decided(called).await?, node).await
    }
}

pub(super) fn no_volume(called: &str) -> Status {
    Reason::NoSuchResource.status(format!("there is no volume {called}"))
}

/// What is asked for, if it makes sense.
fn wanted(asked: CreateVolumeRequest) -> Result<NewVolume, Status> {
    let name = Name::parse(&asked.display_name).map_err(|error| invalid(format!("display_name: {error}")))?;
    if asked.copies > COPIES_MAX {
        return Err(invalid(format!(
            "copies: {} are not allowed; allowed are 1 to {COPIES_MAX}",
            asked.copies
        )));
    }
    Ok(NewVolume {
        name: name.to_string(),
        bytes: asked.size_bytes,
        segment_bytes: SEGMENT_BYTES,
        shards: SHARDS_PER_SEGMENT,
        copies: if asked.copies == 0 { COPIES } else { asked.copies },
        domain: match asked.failure_domain.as_str() {
            "" | "node" => Domain::Node,
            "device" => Domain::Device,
            key => Domain::Topology(key.to_owned()),
        },
        class: class(&asked.class)?,
        block_size: block_size(asked.block_size)?,
        near: near(asked.near)?,
        hosts: hosts(&asked.host_nqns, asked.allow_any_host)?,
    })
}

/// A class of pools, if one is asked for.
fn class(text: &str) -> Result<Option<String>, Status> {
    if text.is_empty() {
        return Ok(None);
    }
    let name = Name::parse(text).map_err(|error| invalid(format!("class: {error}")))?;
    Ok(Some(name.to_string()))
}

fn block_size(bytes: u32) -> Result<BlockSize, Status> {
    let size = if bytes == 0 { Some(BlockSize::default()) } else { BlockSize::of_bytes(bytes) };
    size.ok_or_else(|| invalid(format!("block_size: {bytes} is not allowed; allowed are 4096 and 512")))
}

/// Where hosts stand, as a node's configuration may say it of the node.
fn near(places: HashMap<String, String>) -> Result<BTreeMap<String, String>, Status> {
    for (key, value) in &places {
        check_topology(places.len(), [key, value]).map_err(|why| invalid(format!("near: {why}")))?;
    }
    Ok(places.into_iter().collect())
}

fn invalid(text: String) -> Status {
    Reason::InvalidField.status(text)
}

/// Who may connect, if all of them are NQNs.
fn hosts(nqns: &[String], any: bool) -> Result<BTreeSet<String>, Status> {
    for nqn in nqns {
        Nqn::parse(nqn).map_err(|error| invalid(format!("host_nqns: {nqn:?}: {error}")))?;
    }
    Ok(nqns.iter().cloned().chain(any.then(|| ANY_HOST.to_owned())).collect())
}

fn find(state: &State, id: VolumeId) -> Option<Volume> {
    let undecided = || {
        let one = state.adopting.get(&id)?;
        Some(Volume { reason: obstacle(state, id, one), ..shown(state, id, &one.newest.volume) })
    };
    state.volumes.get(&id).map(|volume| shown(state, id, volume)).or_else(undecided)
}

/// Why nothing is decided about a volume after the control plane was recovered or restored.
fn obstacle(state: &State, id: VolumeId, of: &Adoption) -> String {
    let awaited = state.awaited_for(&of.newest.volume);
    if awaited.is_empty() {
        // By its id: another one may be called as this one was.
        return format!(
            "no node has all of it: it was deleted after the backup, or is lost. `ashlar volume delete {id}` forgets it"
        );
    }
    let names = Vec::from_iter(awaited).join(", ");
    format!(
        "the control plane has lost data, and waits for what these nodes know: {names}. Those that are lost for good \
         are given up by `ashlar node lost`"
    )
}

/// What was decided about a volume. Whether it is open its target knows.
fn shown(state: &State, id: VolumeId, volume: &state::Volume) -> Volume {
    let mut replicas = BTreeMap::<PoolId, Replica>::new();
    for replica in volume.segments.iter().flat_map(|segment| segment.replicas.values()) {
        let of_pool = replicas.entry(replica.pool).or_default();
        match replica.in_sync {
            Some(_) => of_pool.segments_in_sync += 1,
            None => of_pool.segments_away += 1,
        }
    }
    for (id, replica) in &mut replicas {
        replica.pool = state.pool_name(*id);
    }
    let target = volume.target.and_then(|target| state.nodes.get(&target.node));
    let exporters = exporters(state, volume).into_iter().filter_map(|node| state.nodes.get(&node));
    let addresses: BTreeSet<String> = exporters.flat_map(|node| node.addresses.clone()).collect();
    Volume {
        name: format!("volumes/{id}"),
        uid: id.to_string(),
        display_name: volume.name.clone(),
        size_bytes: volume.bytes,
        health: VolumeHealth::Closed.into(),
        target_epoch: volume.target_epoch,
        replicas: replicas.into_values().collect(),
        subsystem_nqn: subsystem(id),
        target_node: target.map(|node| node.name.clone()).unwrap_or_default(),
        addresses: addresses.into_iter().collect(),
        host_nqns: volume.hosts.iter().filter(|host| *host != ANY_HOST).cloned().collect(),
        leaving_host_nqns: volume.leaving_hosts.iter().cloned().collect(),
        allow_any_host: volume.hosts.contains(ANY_HOST),
        copies: volume.copies,
        class: volume.class.clone().unwrap_or_default(),
        block_size: volume.block_size.bytes(),
        near: volume.near.clone().into_iter().collect(),
        catch_up_limit: volume.catch_up_limit.map_or(0, NonZeroU64::get),
        failure_domain: volume.domain.to_string(),
        filesystem: volume.format.as_ref().map(|format| format.filesystem.clone()).unwrap_or_default(),
        formatting: volume.format.as_ref().is_some_and(|format| !format.is_done),
        reason: format!("its newest data is on node {}{}", newest_on(state, volume), lacking(state, volume)),
        ..Volume::default()
    }
}

/// Nodes that cannot serve a volume, for the end of a sentence.
fn lacking(state: &State, volume: &state::Volume) -> String {
    let nodes: Vec<String> = volume.lacking.iter().map(|node| state.node_name(*node)).collect();
    if nodes.is_empty() { String::new() } else { format!("; {} lacks a device of it", nodes.join(", ")) }
}
