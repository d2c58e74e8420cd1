//! Revoking a host's access to a volume.

use ashlar_proto::reason::Reason;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{GrantHostRequest, RevokeHostRequest, Volume};
use rustix::process::Signal;
use tonic::{Code, Status};

use crate::cluster::Member;
use crate::devices::api;
use crate::replication::{Overwrite, cluster, create, eventually, is_healthy, update, use_volume, volume};
use crate::volumes::{HOST, can_connect, temp_dir};

/// Grants a host exclusive access.
fn grant_exclusive(member: &Member, host: &str) -> Result<(), Status> {
    let request = GrantHostRequest {
        name: "volumes/db".to_owned(),
        host_nqn: host.to_owned(),
        exclusive: true,
        read_only: false,
        generate_keys: false,
        unbound: false,
    };
    api(&member.dir, async |channel| VolumeServiceClient::new(channel).grant_host(request).await.map(drop))
}

fn revoke(member: &Member) -> Result<Volume, Status> {
    let request = RevokeHostRequest { name: "volumes/db".to_owned(), host_nqn: HOST.to_owned() };
    api(&member.dir, async |channel| {
        let response = VolumeServiceClient::new(channel).revoke_host(request).await?;
        Ok(response.into_inner().volume.unwrap_or_default())
    })
}

/// A stalled primary may resume with the host's writes still queued, so it must be fenced before the revocation
/// completes (PROTOCOL R12).
#[test]
fn revocation_fences_a_stalled_primary() {
    let dir = temp_dir();
    let members = cluster(dir.path(), "");
    let created = create(&members[0], 3).expect("create volume");
    let subsystem = &created.subsystem_nqn;
    let rejection = revoke(&members[0]).expect_err("any host may connect");
    assert_eq!(Reason::from_status(&rejection), Some(Reason::AnyHostAllowed), "{rejection}");
    let only = || Volume { host_nqns: vec![HOST.to_owned()], ..Volume::default() };
    update(&members[0], only(), "host_nqns").expect("update volume");
    update(&members[0], only(), "allow_any_host").expect("update volume");
    let primary = use_volume(&members, subsystem, Overwrite::any(1));
    eventually("all replicas are in sync", || volume(&members[primary]), is_healthy);
    let before = volume(&members[primary]).expect("get volume");

    let stopped = members[primary].daemon.as_ref().expect("daemon is running");
    stopped.signal(Signal::STOP);
    let other = &members[(primary + 1) % 3];
    // Failover takes longer if the stalled node was also the Raft leader.
    let transient = [Some(Reason::HostRemains), Some(Reason::NoLeader)];
    let is_transient = |rejection: &Status| transient.contains(&Reason::from_status(rejection));
    eventually(
        "another node takes over",
        || revoke(other),
        |response| !response.as_ref().is_err_and(is_transient),
    );
    let after = revoke(other).expect("revocation is idempotent");
    assert!(after.host_nqns.is_empty());
    assert!(after.primary_epoch > before.primary_epoch, "{after:?}");
    assert_ne!(after.primary_node, before.primary_node);
    stopped.signal(Signal::CONT);

    for member in &members {
        let portal = member.daemon.as_ref().expect("daemon is running").portals()[0];
        eventually("the host is rejected", || can_connect(HOST, subsystem, portal), |connected| !connected);
    }
    assert!(revoke(&members[primary]).is_ok(), "revocation is idempotent");

    // Removing a host through an update also revokes it.
    update(&members[0], only(), "host_nqns").expect("update volume");
    let primary = use_volume(&members, subsystem, Overwrite::any(2));
    let after = update(&members[primary], Volume::default(), "host_nqns").expect("update volume");
    assert!(after.host_nqns.is_empty() && after.revoking_host_nqns.is_empty(), "{after:?}");
    let portal = members[primary].daemon.as_ref().expect("daemon is running").portals()[0];
    assert!(
        !can_connect(HOST, subsystem, portal),
        "the revocation must be effective when the update returns"
    );
}

/// With one replica there is no failover, so no other host gets exclusive access until the primary confirms the
/// revocation.
#[test]
fn revocation_stays_pending_until_the_primary_confirms() {
    const SECOND: &str = "nqn.2026-01.io.x:second";
    let dir = temp_dir();
    let members = cluster(dir.path(), "");
    let created = create(&members[0], 1).expect("create volume");
    let only = || Volume { host_nqns: vec![HOST.to_owned()], ..Volume::default() };
    update(&members[0], only(), "host_nqns").expect("update volume");
    update(&members[0], only(), "allow_any_host").expect("update volume");
    let primary = use_volume(&members, &created.subsystem_nqn, Overwrite::any(1));

    let stopped = members[primary].daemon.as_ref().expect("daemon is running");
    let other = &members[(primary + 1) % 3];
    stopped.signal(Signal::STOP);
    let rejection = revoke(other).expect_err("the primary cannot confirm the revocation");
    assert_eq!(rejection.code(), Code::Unavailable);
    assert_eq!(Reason::from_status(&rejection), Some(Reason::HostRemains));
    let rejection = grant_exclusive(other, SECOND).expect_err("the first host may still write");
    assert_eq!(rejection.code(), Code::FailedPrecondition, "{rejection}");
    stopped.signal(Signal::CONT);

    eventually("the revocation completes", || revoke(other), Result::is_ok);
    grant_exclusive(other, SECOND).expect("grant exclusive access");
}
