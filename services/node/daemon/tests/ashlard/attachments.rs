//! Attaching volumes with the credential of a host.

use std::path::PathBuf;

use ashlar_api::roles::METHODS;
use ashlar_nvme::HostId;
use ashlar_proto::credential::Channel;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::attachment_service_client::AttachmentServiceClient;
use ashlar_proto::v1::credential_service_client::CredentialServiceClient;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{
    AttachVolumeRequest, Attachment, AttachmentHolder, BootRole, CreateCredentialRequest, CredentialRole,
    DetachVolumeRequest, GetAttachmentRequest, ListCredentialsRequest, RecordFormatRequest,
    RevokeHostRequest, UpdateVolumeRequest, Volume,
};
use prost_types::FieldMask;
use tonic::Status;
use uuid::Uuid;

use crate::cluster::Member;
use crate::credentials::{call, create_db, register, register_by, single_node, with_credential};
use crate::devices::api;
use crate::replication::eventually;
use crate::volumes::{can_connect, can_connect_as, temp_dir};

const DB: &str = "volumes/db";

fn own_nqn(host: &str) -> String {
    format!("nqn.2014-08.org.example:{host}")
}

/// Creates the credential of a host for the volume `db`.
fn credential_for(member: &Member, host: &str) -> PathBuf {
    let request = CreateCredentialRequest {
        display_name: host.to_owned(),
        role: CredentialRole::Host.into(),
        host_nqn: own_nqn(host),
        volumes: vec![DB.to_owned()],
        ..Default::default()
    };
    register(member, request)
}

async fn attach(channel: Channel, name: &str, host: &str) -> Result<Attachment, Status> {
    let request =
        AttachVolumeRequest { name: name.to_owned(), host_nqn: own_nqn(host), ..Default::default() };
    let response = AttachmentServiceClient::new(channel).attach_volume(request).await?;
    Ok(response.into_inner().attachment.unwrap_or_default())
}

async fn get(channel: Channel, host: &str) -> Result<Attachment, Status> {
    let request = GetAttachmentRequest { name: DB.to_owned(), host_nqn: own_nqn(host), ..Default::default() };
    let response = AttachmentServiceClient::new(channel).get_attachment(request).await?;
    Ok(response.into_inner().attachment.unwrap_or_default())
}

async fn detach(channel: Channel, host: &str) -> Result<(), Status> {
    let request = DetachVolumeRequest { name: DB.to_owned(), host_nqn: own_nqn(host) };
    AttachmentServiceClient::new(channel).detach_volume(request).await.map(drop)
}

async fn start_format(channel: Channel, nqn: &str) -> Result<(), Status> {
    let request = RecordFormatRequest {
        name: DB.to_owned(),
        host_nqn: nqn.to_owned(),
        filesystem: "ext4".to_owned(),
        ..RecordFormatRequest::default()
    };
    VolumeServiceClient::new(channel).record_format(request).await.map(drop)
}

fn reason<T>(result: Result<T, Status>) -> Option<Reason> {
    Reason::from_status(&result.err()?)
}

#[test]
fn one_of_two_racing_hosts_attaches_and_can_be_fenced() {
    let dir = temp_dir();
    let member = single_node(dir.path());
    create_db(&member, Vec::new());
    let hosts = ["a", "b"];
    let files = hosts.map(|host| credential_for(&member, host));
    let attach_as = |index: usize| {
        with_credential(&files[index], async |channel| attach(channel, DB, hosts[index]).await)
    };
    let results = std::thread::scope(|scope| {
        let second = scope.spawn(|| attach_as(1));
        [attach_as(0), second.join().expect("thread does not panic")]
    });
    let winner = results.iter().position(Result::is_ok).expect("one host attaches");
    let loser = 1 - winner;
    assert_eq!(reason(results[loser].clone()), Some(Reason::VolumeInUse));

    let attachment = attach_as(winner).expect("attaching is idempotent");
    let nqn: &'static str = attachment.nqn.leak();
    let subsystem = attachment.volume.unwrap_or_default().subsystem_nqn;
    let portal = member.daemon.as_ref().expect("daemon is running").portals()[0];
    eventually("the host is admitted", || can_connect(nqn, &subsystem, portal), |connected| *connected);
    let foreign = with_credential(&files[loser], async |channel| start_format(channel, nqn).await);
    assert_eq!(reason(foreign), Some(Reason::NotAllowed));
    with_credential(&files[winner], async |channel| start_format(channel, nqn).await)
        .expect("start a format");

    let request = RevokeHostRequest { name: DB.to_owned(), host_nqn: hosts[winner].to_owned() };
    api(&member.dir, async |channel| VolumeServiceClient::new(channel).revoke_host(request).await)
        .expect("take the volume from the host");
    assert!(!can_connect(nqn, &subsystem, portal), "the host is not fenced");
    attach_as(loser).expect("attach to the other host");
    with_credential(&files[winner], async |channel| {
        assert_eq!(reason(get(channel.clone(), hosts[winner]).await), Some(Reason::NoSuchResource));
        detach(channel, hosts[winner]).await.expect("detaching is idempotent");
    });
    with_credential(&files[loser], async |channel| {
        get(channel.clone(), hosts[loser]).await.expect("the other host's call has changed nothing");
        detach(channel.clone(), hosts[loser]).await.expect("detach");
        assert_eq!(reason(get(channel, hosts[loser]).await), Some(Reason::NoSuchResource));
    });
}

#[test]
fn only_the_first_boot_connects_and_the_others_learn_who_holds_the_attachment() {
    let dir = temp_dir();
    let member = single_node(dir.path());
    create_db(&member, Vec::new());
    let file = credential_for(&member, "a");
    let attachment = with_credential(&file, async |channel| attach(channel, DB, "a").await).expect("attach");
    assert_eq!(attachment.holder, None);
    let nqn: &'static str = attachment.nqn.leak();
    let subsystem = attachment.volume.unwrap_or_default().subsystem_nqn;
    let portal = member.daemon.as_ref().expect("daemon is running").portals()[0];
    let first = HostId::for_boot(nqn, "original", "1");
    eventually(
        "the first boot is admitted",
        || can_connect_as(nqn, first, &subsystem, portal),
        |connected| *connected,
    );

    for (id, role) in [
        (HostId::for_boot(nqn, "original", "2"), BootRole::Successor),
        (HostId::for_boot(nqn, "copy", "3"), BootRole::OtherMachine),
        (first, BootRole::Holder),
    ] {
        assert_eq!(can_connect_as(nqn, id, &subsystem, portal), role == BootRole::Holder, "{role:?}");
        let request = GetAttachmentRequest {
            name: DB.to_owned(),
            host_nqn: own_nqn("a"),
            boot_host_id: Uuid::from(id).to_string(),
            ..Default::default()
        };
        let response = with_credential(&file, async |channel| {
            AttachmentServiceClient::new(channel).get_attachment(request).await
        });
        let expected = AttachmentHolder {
            host_name: "a".to_owned(),
            address: portal.ip().to_string(),
            caller_role: role.into(),
        };
        let attachment = response.expect("get attachment").into_inner().attachment;
        assert_eq!(attachment.and_then(|attachment| attachment.holder), Some(expected));
    }
}

#[test]
fn host_credential_is_bound_to_its_nqn_and_to_the_ids_of_its_volumes() {
    let dir = temp_dir();
    let member = single_node(dir.path());
    create_db(&member, Vec::new());
    let file = credential_for(&member, "a");
    let rename = UpdateVolumeRequest {
        volume: Some(Volume { name: DB.to_owned(), display_name: "old".to_owned(), ..Volume::default() }),
        update_mask: Some(FieldMask { paths: vec!["display_name".to_owned()] }),
        ..Default::default()
    };
    api(&member.dir, async |channel| VolumeServiceClient::new(channel).update_volume(rename).await)
        .expect("rename volume");
    create_db(&member, Vec::new());
    with_credential(&file, async |channel| {
        for (volume, host) in [(DB, "a"), ("volumes/none", "a"), ("volumes/old", "b")] {
            let result = attach(channel.clone(), volume, host).await;
            assert_eq!(reason(result), Some(Reason::NotAllowed), "{volume} on {host}");
        }
        assert_eq!(reason(get(channel.clone(), "b").await), Some(Reason::NotAllowed));
        assert_eq!(reason(detach(channel.clone(), "b").await), Some(Reason::NotAllowed));
        let attachment = attach(channel.clone(), "volumes/old", "a").await.expect("attach renamed volume");
        assert!(attachment.volume.is_some_and(|volume| volume.replicas.is_empty()), "pools are disclosed");
        for (method, ..) in METHODS.iter().filter(|(method, ..)| !method.starts_with('/')) {
            let result = call(&channel, &format!("/ashlar.v1.{method}"), &own_nqn("b")).await;
            assert_eq!(reason(result), Some(Reason::NotAllowed), "{method}");
        }
    });
}

#[test]
fn host_renews_its_credential_unless_its_lifetime_was_chosen() {
    let dir = temp_dir();
    let member = single_node(dir.path());
    let hour = Some(prost_types::Duration { seconds: 3600, nanos: 0 });
    let request = |name: &str, role: CredentialRole, ttl| CreateCredentialRequest {
        display_name: name.to_owned(),
        role: role.into(),
        host_nqn: if role == CredentialRole::Host { own_nqn(name) } else { String::new() },
        ttl,
        ..Default::default()
    };
    // What this creates with the default lifetime is due at once.
    let creator = register(&member, request("admin", CredentialRole::Admin, hour));
    let hosts = [
        ("chosen", register(&member, request("chosen", CredentialRole::Host, hour))),
        ("default", register_by(&member, &creator, request("default", CredentialRole::Host, None))),
    ];
    for (name, file) in hosts {
        with_credential(&file, async |channel| get(channel, name).await).expect_err("nothing is attached");
    }
    let listed = api(&member.dir, async |channel| {
        Ok(CredentialServiceClient::new(channel)
            .list_credentials(ListCredentialsRequest {})
            .await?
            .into_inner())
    });
    let credentials = listed.expect("list credentials").credentials;
    let expiry_s = |index: usize| credentials[index].expire_time.expect("it expires").seconds;
    assert_eq!([1, 2].map(|index| (expiry_s(index) - expiry_s(0)) / 86_400), [0, 364]);
}
