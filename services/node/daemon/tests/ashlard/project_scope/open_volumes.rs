//! A tenant neither opens a volume to all hosts, nor learns of the hosts that connect to one (CONTROL C65).

use std::sync::mpsc;
use std::thread;

use ashlar_control::credentials::CredentialRole as Role;
use serde_json::{Value, json};

use super::{Fixture, is_refused};
use crate::replication::eventually;
use crate::volumes::{HOST, as_host_of, can_connect};

fn open_volume(name: &str) -> Value {
    json!({ "display_name": name, "size_bytes": 4 << 20, "spec": { "replica_count": 1 }, "allow_any_host": true })
}

fn set_open(is_open: bool) -> Value {
    json!({ "volume": { "name": "volumes/open", "allow_any_host": is_open }, "update_mask": "allowAnyHost" })
}

#[test]
fn tenant_cannot_open_a_volume_to_all_hosts() {
    let fixture = Fixture::start(&["red"]);
    let tenant = fixture.limited("red", Role::Admin, "");
    let controller = fixture.limited("red", Role::CsiController, "");
    fixture.run("VolumeService/CreateVolume", open_volume("red/open"));
    let backup = json!({ "target": "backupTargets/t", "display_name": "one", "volumes": ["volumes/open"] });
    let create = || fixture.call(&tenant, "BackupService/CreateBackup", backup.clone());
    eventually("the backup is accepted", create, Result::is_ok);
    let name = json!({ "name": "backupTargets/t/backups/red/open@one" });
    let get = || fixture.run("BackupService/GetBackup", name.clone());
    eventually("the backup is complete", get, |found| found["backup"]["state"] == "BACKUP_STATE_COMPLETE");
    let new = open_volume("new");
    for (method, request) in [
        ("VolumeService/CreateVolume", new.clone()),
        ("VolumeService/CloneVolume", json!({ "source": "volumes/open", "volume": new })),
        ("BackupService/RestoreBackup", json!({ "source": "backupTargets/t/backups/open", "volume": new })),
    ] {
        for caller in [&tenant, &controller] {
            let result = fixture.call(caller, method, request.clone());
            assert!(is_refused(&result), "{method}: {result:?}");
        }
    }

    let call = |method, request| fixture.call(&tenant, method, request);
    call("VolumeService/UpdateVolume", set_open(true)).expect("leave it open");
    call("VolumeService/DeleteVolume", json!({ "name": "volumes/open", "force": true }))
        .expect("delete volume");
    let undeleted =
        call("TrashService/UndeleteVolume", json!({ "name": "trash/open" })).expect("undelete volume");
    assert_ne!(undeleted["volume"]["allowAnyHost"], true);
    assert!(is_refused(&call("VolumeService/UpdateVolume", set_open(true))));
}

#[test]
fn tenant_does_not_see_who_connects_to_an_open_volume() {
    let fixture = Fixture::start(&["red"]);
    let tenant = fixture.limited("red", Role::Admin, "");
    let created = fixture.run("VolumeService/CreateVolume", open_volume("red/open"));
    let subsystem = created["volume"]["subsystemNqn"].as_str().expect("volume has an NQN").to_owned();
    let portal = fixture.member.daemon.as_ref().expect("member is running").portals()[0];
    eventually("the volume is exported", || can_connect(HOST, &subsystem, portal), |can| *can);
    let (stay, leave) = mpsc::channel::<()>();
    let host = thread::spawn(move || as_host_of(&subsystem, portal, async move |_| leave.recv().is_err()));
    for (method, request) in [
        ("HostService/ListConnections", json!({})),
        ("VolumeService/GetVolume", json!({ "name": "volumes/red/open" })),
        ("VolumeService/ListVolumes", json!({})),
    ] {
        let seen = || fixture.run(method, request.clone()).to_string();
        eventually("a cluster administrator sees the host", seen, |text| text.contains(HOST));
        let text = fixture.call(&tenant, method, request).expect(method).to_string();
        assert!(!text.contains(HOST), "{method}: {text}");
    }
    drop(stay);
    host.join().expect("host disconnects");
    fixture.call(&tenant, "VolumeService/UpdateVolume", set_open(false)).expect("close volume");
}
