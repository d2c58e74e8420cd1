//! Every method with every role, inside and outside the project of the credential (CONTROL C69).

mod logins;
mod open_volumes;
mod requests;
mod tenant;

use std::collections::BTreeSet;
use std::path::PathBuf;

use ashlar_api::roles::{self, METHODS, Reach};
use ashlar_control::credentials::CredentialRole as Role;
use ashlar_proto::credential::connect;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{CreateCredentialRequest, CredentialRole};
use serde_json::{Value, json};
use tonic::{Code, Status};

use self::requests::{CLIENT_NQN, Caller, REQUESTS};
use self::tenant::{Names, Naming, Tenant};
use crate::cluster::{Member, TIMEOUT};
use crate::credentials::{create_db, methods, register, register_by, single_node};
use crate::replication::eventually;
use crate::volumes::temp_dir;

/// The methods whose objects no tenant has: operations end too soon, and no blocks are lost.
const FINDS_NOTHING: [&str; 2] = ["OperationService/GetOperation", "VolumeService/AcceptLostBlocks"];

/// A node with a backup target, and an administrator who is not limited.
struct Fixture {
    runtime: tokio::runtime::Runtime,
    administrator: Caller,
    member: Member,
    _directory: tempfile::TempDir,
}

fn caller(runtime: &tokio::runtime::Runtime, api: PathBuf) -> Caller {
    Caller { channel: runtime.block_on(connect(&api, TIMEOUT)).expect("connect to member"), project: "" }
}

impl Fixture {
    fn start(projects: &[&str]) -> Self {
        let directory = temp_dir();
        let member = single_node(directory.path());
        create_db(&member, Vec::new());
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().expect("create runtime");
        let administrator = caller(&runtime, member.dir.join("state").join(ashlar_proto::SOCKET));
        let url = directory.path().join("target");
        std::fs::create_dir(&url).expect("create directory");
        let fixture = Self { runtime, administrator, member, _directory: directory };
        for project in projects {
            fixture.run("ProjectService/CreateProject", json!({ "display_name": project }));
        }
        fixture
            .run("BackupService/SetBackupTarget", json!({ "target": { "display_name": "t", "url": url } }));
        fixture
    }

    fn call(&self, caller: &Caller, method: &str, request: Value) -> Result<Value, Status> {
        self.runtime.block_on(caller.call(method, &request.to_string()))
    }

    fn run(&self, method: &str, request: Value) -> Value {
        self.call(&self.administrator, method, request).expect(method)
    }

    /// Creates a credential that is limited to `project`. That of a host is for the volume `host_volume`.
    fn limited(&self, project: &str, role: Role, host_volume: &str) -> Caller {
        caller(&self.runtime, self.credential(&format!("{project}-{role}"), project, role, host_volume))
    }

    /// Creates a credential and returns its file. An empty `project` does not limit it.
    fn credential(&self, name: &str, project: &str, role: Role, host_volume: &str) -> PathBuf {
        let mut request = CreateCredentialRequest {
            display_name: name.to_owned(),
            project: project.to_owned(),
            ..Default::default()
        };
        request.set_role(match role {
            Role::Admin => CredentialRole::Admin,
            Role::Viewer => CredentialRole::Viewer,
            Role::CsiController => CredentialRole::CsiController,
            Role::CsiNode => CredentialRole::CsiNode,
            Role::Host => CredentialRole::Host,
            Role::Console => CredentialRole::Console,
        });
        if role == Role::Host {
            request.host_nqn = CLIENT_NQN.to_owned();
            request.volumes = vec![format!("volumes/{host_volume}")];
        }
        register(&self.member, request)
    }
}

fn may_call(role: Role, method: &str) -> bool {
    let (_, reach, roles) = roles::lookup(method).expect(method);
    reach == Reach::Project && roles.contains(&role)
}

fn is_refused(result: &Result<Value, Status>) -> bool {
    result.as_ref().is_err_and(|status| Reason::from_status(status) == Some(Reason::NotAllowed))
}

/// Sends a request with `names`, and returns the response or the error without what the caller already knew.
async fn outcome(caller: &Caller, method: &str, request: &str, names: &Names) -> String {
    match caller.call(method, &names.fill(request)).await {
        Ok(response) => response.to_string(),
        Err(status) => format!("{:?}: {}", status.code(), names.mask(status.message())),
    }
}

/// Checks that the objects of `others` give the same results as objects that do not exist.
async fn check_outside(caller: &Caller, role: Role, others: &[Tenant]) {
    let missing = Tenant::missing("ghost", "ghost");
    for (method, request) in REQUESTS.iter().filter(|(method, _)| may_call(role, method)) {
        let mut sent = BTreeSet::from([(*request).to_owned()]);
        for naming in [Naming::Bare, Naming::Qualified, Naming::Uid, Naming::ShortId] {
            let missing_names = missing.names(naming);
            if !sent.insert(missing_names.fill(request)) {
                continue;
            }
            let expected = outcome(caller, method, request, &missing_names).await;
            for names in others.iter().map(|other| other.names(naming)) {
                let found = outcome(caller, method, request, &names).await;
                assert_eq!(found, expected, "{role} calls {method} with {}", names.fill(request));
            }
        }
    }
    let (method, _) = REQUESTS.iter().find(|(method, _)| may_call(role, method)).expect("role has a method");
    for other in others {
        let selecting = Caller { project: other.project, ..caller.clone() };
        let refusal = selecting.call(method, "{}").await.expect_err("the header names another project");
        assert!(refusal.message().contains("limited to project"), "{role}: {refusal}");
    }
}

/// Checks that exactly the methods of the role are allowed, find the caller's objects, and mention no others.
async fn check_inside(caller: &Caller, role: Role, own: &Tenant, others: &[Tenant]) {
    for method in methods().iter().filter(|method| !may_call(role, method)) {
        let result = caller.call(method, "{}").await;
        assert!(is_refused(&result), "{role} calls {method}: {result:?}");
    }
    let names = own.names(Naming::Bare);
    for (method, request) in REQUESTS.iter().filter(|(method, _)| may_call(role, method)) {
        let result = caller.call(method, &names.fill(request)).await;
        let text = format!("{result:?}");
        assert!(!others.iter().any(|other| other.is_mentioned_in(&text)), "{role} calls {method}: {text}");
        // A host formats only through its own attachment.
        let is_foreign_grant = role == Role::Host && *method == "VolumeService/RecordFormat";
        assert_eq!(is_refused(&result), is_foreign_grant, "{role} calls {method}: {text}");
        let is_missing = result.is_err_and(|status| status.code() == Code::NotFound);
        assert!(!is_missing || FINDS_NOTHING.contains(method), "{role} calls {method}: {text}");
    }
}

#[test]
fn every_method_with_every_role_stays_within_its_project() {
    // The methods of logins name no object, and have tests of their own.
    let limited = METHODS.iter().filter(|(name, reach, _)| {
        *reach == Reach::Project && !name.starts_with('/') && !name.ends_with("Login")
    });
    assert_eq!(
        BTreeSet::from_iter(REQUESTS.iter().map(|(method, _)| *method)),
        BTreeSet::from_iter(limited.map(|(method, ..)| *method)),
        "a method that limited credentials may call needs a request"
    );
    let fixture = Fixture::start(&["red", "green", "violet"]);
    let Fixture { runtime, administrator, .. } = &fixture;
    let create = |project, word| Tenant::create(administrator, project, word);
    let (red, green, violet, default) = runtime.block_on(async {
        tokio::join!(
            create("red", "red"),
            create("green", "green"),
            create("violet", "violet"),
            create("default", "amber")
        )
    });
    let others = [violet, default];
    let inventories = || others.each_ref().map(|other| runtime.block_on(other.inventory(administrator)));
    let before = inventories();
    // The limit of the user applies, and so does that of the console.
    for (name, console_project, user_project) in [("a", "", "red"), ("b", "red", "")] {
        let console = fixture.credential(&format!("console-{name}"), console_project, Role::Console, "");
        let user = fixture.credential(&format!("user-{name}"), user_project, Role::Viewer, "");
        let caller = fixture.logged_in(&console, &user);
        runtime.block_on(check_inside(&caller, Role::Viewer, &red, &others));
        runtime.block_on(check_outside(&caller, Role::Viewer, &others));
    }
    // The last two roles delete their objects.
    for (role, own) in [
        (Role::Console, &red),
        (Role::Viewer, &red),
        (Role::CsiNode, &red),
        (Role::Host, &red),
        (Role::Admin, &red),
        (Role::CsiController, &green),
    ] {
        let caller = fixture.limited(own.project, role, "red-disk");
        runtime.block_on(check_inside(&caller, role, own, &others));
        runtime.block_on(check_outside(&caller, role, &others));
        assert_eq!(inventories(), before, "{role} has changed another project");
    }
    let console = fixture.credential("console-c", "red", Role::Console, "");
    let caller = fixture.logged_in(&console, &fixture.credential("user-c", "", Role::Admin, ""));
    runtime.block_on(check_outside(&caller, Role::Admin, &others));
    assert_eq!(inventories(), before, "a console has changed another project");
}

#[test]
fn names_capacity_and_groups_are_per_project() {
    let fixture = Fixture::start(&["red"]);
    let quota = json!({ "project": { "name": "projects/red", "quota_bytes": 32 << 20 }, "update_mask": "quotaBytes" });
    fixture.run("ProjectService/UpdateProject", quota);
    let red = fixture.limited("red", Role::Admin, "");
    let as_red = |method, request| fixture.call(&red, method, request);
    let reason = |result: Result<Value, Status>| Reason::from_status(&result.err()?);
    let spec = json!({ "replica_count": 1 });
    let volume =
        |name: &str, mib: u64| json!({ "display_name": name, "size_bytes": mib << 20, "spec": spec });

    let created =
        as_red("VolumeService/CreateVolume", volume("db", 8)).expect("reuse a name of another project");
    assert_eq!(created["volume"]["displayName"], "db");
    assert_eq!(created["volume"]["project"], "red");
    let capacity = as_red("VolumeService/GetCapacity", json!({ "spec": spec })).expect("get capacity");
    assert_eq!(capacity["maxVolumeBytes"], (24 << 20).to_string());
    assert_eq!(reason(as_red("VolumeService/CreateVolume", volume("big", 28))), Some(Reason::QuotaExceeded));
    as_red("VolumeService/CreateVolume", volume("logs", 4)).expect("create volume");
    assert!(is_refused(&as_red("StatisticsService/GetIoStatistics", json!({ "include_nodes": true }))));
    assert!(is_refused(&as_red("StatisticsService/GetIoStatistics", json!({ "devices": true }))));

    let get = |caller: &Caller, name: &str| {
        fixture.call(caller, "VolumeService/GetVolume", json!({ "name": format!("volumes/{name}") }))
    };
    let selecting = |project| Caller { project, ..fixture.administrator.clone() };
    for (project, name, expected) in
        [("", "db", "default"), ("", "red/db", "red"), ("red", "db", "red"), ("red", "default/db", "default")]
    {
        assert_eq!(get(&selecting(project), name).expect(name)["volume"]["project"], expected);
    }
    let hint = get(&selecting(""), "logs").expect_err("two projects have volumes");
    assert!(hint.message().contains("use red/logs"), "{hint}");
    let misspelled = fixture.call(&selecting("rde"), "VolumeService/ListVolumes", json!({}));
    assert_eq!(reason(misspelled), Some(Reason::NoSuchResource));

    let credential = json!({ "display_name": "ci", "role": "CREDENTIAL_ROLE_ADMIN" });
    fixture.run("CredentialService/CreateCredential", credential.clone());
    let created =
        as_red("CredentialService/CreateCredential", credential).expect("reuse a name of the cluster");
    assert_eq!(created["credential"]["project"], "red");
    as_red("CredentialService/DeleteCredential", json!({ "name": "credentials/ci" }))
        .expect("delete its own");
    fixture.run("CredentialService/DeleteCredential", json!({ "name": "credentials/ci" }));

    let group = json!({ "display_name": "both", "volumes": ["volumes/db", "volumes/red/logs"] });
    fixture.run("SnapshotService/CreateSnapshot", group);
    as_red("SnapshotService/DeleteSnapshot", json!({ "name": "volumes/-/snapshots/both" }))
        .expect("delete group");
    let left = fixture.run("SnapshotService/ListSnapshots", json!({}));
    assert_eq!(left["snapshots"].as_array().map(Vec::len), Some(1), "{left}");
    assert_eq!(left["snapshots"][0]["project"], "default");

    let clone = json!({ "source": "volumes/red/logs", "volume": { "display_name": "default/copy" } });
    let created = fixture.run("VolumeService/CloneVolume", clone);
    assert_eq!(created["volume"]["origin"]["volume"], "red/logs");
    let seen = get(&fixture.limited("default", Role::Viewer, ""), "copy").expect("get clone");
    assert_eq!(seen["volume"]["origin"]["volume"], Value::Null, "{seen}");
    assert_eq!(seen["volume"]["origin"]["volumeUid"], Value::Null, "{seen}");
}

#[test]
fn limited_administrator_can_lock_out_neither_other_projects_nor_itself() {
    let fixture = Fixture::start(&["red"]);
    let limited = fixture.limited("default", Role::Admin, "");
    let host = json!({ "host_nqn": "nqn.2014-08.org.example:shared" });
    fixture.call(&limited, "HostService/CreateHost", host.clone()).expect("create host");
    fixture.call(&limited, "HostService/GetHostKeys", host.clone()).expect("read keys that are not shared");
    let volume = json!({
        "display_name": "red/db", "size_bytes": 8 << 20, "spec": { "replica_count": 1 },
        "host_nqns": [host["host_nqn"]]
    });
    fixture.run("VolumeService/CreateVolume", volume);
    for method in ["GetHostKeys", "RotateHostKeys", "FinishKeyRotation", "RevokeHostKeys", "DeleteHost"] {
        let result = fixture.call(&limited, &format!("HostService/{method}"), host.clone());
        assert!(is_refused(&result), "{method}: {result:?}");
    }
    fixture.run("HostService/RotateHostKeys", host);

    let own = json!({ "name": format!("credentials/default-{}", Role::Admin) });
    assert!(is_refused(&fixture.call(&limited, "CredentialService/DeleteCredential", own.clone())));
    fixture.run("CredentialService/DeleteCredential", own);
}

#[test]
fn credential_survives_deleting_its_creator() {
    let fixture = Fixture::start(&["red"]);
    let request = |name: &str| CreateCredentialRequest {
        display_name: name.to_owned(),
        project: "red".to_owned(),
        role: CredentialRole::Admin.into(),
        ..Default::default()
    };
    let old = register(&fixture.member, request("old"));
    let new = caller(&fixture.runtime, register_by(&fixture.member, &old, request("new")));
    let deleted =
        fixture.call(&new, "CredentialService/DeleteCredential", json!({ "name": "credentials/old" }));
    assert_eq!(deleted.expect("delete credential")["keptCredentials"].as_array().map(Vec::len), Some(1));
    let left = fixture.call(&new, "CredentialService/ListCredentials", json!({})).expect("list credentials");
    assert_eq!(left["credentials"].as_array().map(Vec::len), Some(1), "{left}");
}

#[test]
fn only_a_cluster_administrator_creates_what_outlives_its_credential() {
    const CREATE: &str = "CredentialService/CreateCredential";
    let fixture = Fixture::start(&["red"]);
    for (name, project) in [("tenant", "red"), ("operator", "")] {
        let request = CreateCredentialRequest {
            display_name: name.to_owned(),
            project: project.to_owned(),
            role: CredentialRole::Admin.into(),
            ttl: Some(prost_types::Duration { seconds: 1800, nanos: 0 }),
            ..Default::default()
        };
        let creator = caller(&fixture.runtime, register(&fixture.member, request));
        let all = fixture.run("CredentialService/ListCredentials", json!({}));
        let mut all = all["credentials"].as_array().into_iter().flatten();
        let expiry = all.find(|item| item["displayName"] == name).expect(name)["expireTime"].clone();
        let create = |name: &str, ttl: Option<&str>, outlives: bool| {
            let request = json!({
                "display_name": name, "role": "CREDENTIAL_ROLE_ADMIN", "ttl": ttl, "outlive_creator": outlives
            });
            fixture.call(&creator, CREATE, request)
        };
        let default = create("default", None, false).expect("create credential");
        assert_eq!(default["credential"]["expireTime"], expiry);
        create("shorter", Some("60s"), false).expect("create credential");
        assert!(is_refused(&create("longer", Some("3600s"), false)));
        if project.is_empty() {
            let successor = create("successor", None, true).expect("create credential");
            assert!(successor["credential"]["expireTime"].as_str() > expiry.as_str());
            let token = fixture.call(&creator, "ClusterService/CreateJoinToken", json!({ "ttl": "3600s" }));
            assert_eq!(token.expect("create token")["expireTime"], expiry);
        } else {
            assert!(is_refused(&create("successor", None, true)));
            assert!(is_refused(&create("successor", Some("60s"), true)));
        }
        let renew = |name: &str, ttl: Option<&str>| {
            let request = json!({ "name": format!("credentials/{name}"), "renew": true, "ttl": ttl });
            fixture.call(&creator, "CredentialService/UpdateCredential", request)
        };
        renew("shorter", Some("120s")).expect("renew credential");
        for result in [renew("shorter", Some("3600s")), renew("default", None), renew(name, None)] {
            assert_eq!(is_refused(&result), !project.is_empty(), "{result:?}");
        }

        let request = json!({ "name": format!("credentials/{name}") });
        let deleted = fixture.run("CredentialService/DeleteCredential", request);
        assert_eq!(deleted["endedCredentials"].as_array().map(Vec::len), Some(2), "{deleted}");
        let left = fixture.run("CredentialService/ListCredentials", json!({})).to_string();
        assert!(!left.contains("shorter"), "{left}");
        if project.is_empty() {
            assert!(
                left.contains("successor") && deleted["keptCredentials"][0]["displayName"] == "successor"
            );
            assert_eq!(deleted["endedTokenCount"], 1);
        }
    }
}

#[test]
fn new_project_inherits_neither_the_events_nor_the_backups_of_its_namesake() {
    let fixture = Fixture::start(&["red"]);
    let volume =
        |name: &str| json!({ "display_name": name, "size_bytes": 4 << 20, "spec": { "replica_count": 1 } });
    fixture.run("VolumeService/CreateVolume", volume("red/secret"));
    let backup =
        json!({ "target": "backupTargets/t", "display_name": "one", "volumes": ["volumes/red/secret"] });
    let create = || fixture.call(&fixture.administrator, "BackupService/CreateBackup", backup.clone());
    eventually("the backup is accepted", create, Result::is_ok);
    let name = json!({ "name": "backupTargets/t/backups/red/secret@one" });
    let get = || fixture.run("BackupService/GetBackup", name.clone());
    eventually("the backup is complete", get, |found| found["backup"]["state"] == "BACKUP_STATE_COMPLETE");

    // The cluster forgets the backups of a target that is removed, so they do not keep the project.
    let url = fixture.run("BackupService/ListBackupTargets", json!({}))["targets"][0]["url"].clone();
    fixture.run("BackupService/DeleteBackupTarget", json!({ "name": "backupTargets/t", "force": true }));
    let set_target = |readers: &[&str]| {
        let target = json!({ "display_name": "t", "url": url, "foreign_readers": readers });
        fixture.run("BackupService/SetBackupTarget", json!({ "target": target, "replace": true }));
    };
    let former = fixture.limited("red", Role::Admin, "");
    let sees_foreign = || fixture.call(&former, "BackupService/GetBackup", name.clone()).is_ok();
    set_target(&[]);
    assert!(sees_foreign(), "the project has the volume");
    fixture.run("VolumeService/DeleteVolume", json!({ "name": "volumes/red/secret", "purge": true }));
    eventually("the backup could be that of any cluster", sees_foreign, |is_seen| !is_seen);
    set_target(&["red"]);
    assert!(sees_foreign(), "it was handed over");
    let credentials = fixture.run("CredentialService/ListCredentials", json!({}));
    for credential in
        credentials["credentials"].as_array().into_iter().flatten().filter(|it| it["project"] == "red")
    {
        fixture.run("CredentialService/DeleteCredential", json!({ "name": credential["name"] }));
    }
    let project = json!({ "name": "projects/red" });
    let delete = || fixture.call(&fixture.administrator, "ProjectService/DeleteProject", project.clone());
    eventually("the project is empty", delete, Result::is_ok);
    fixture.run("ProjectService/CreateProject", json!({ "display_name": "red" }));
    assert!(
        fixture.run("BackupService/ListBackupTargets", json!({}))["targets"][0]["foreignReaders"].is_null()
    );
    set_target(&["red"]);

    let tenant = fixture.limited("red", Role::Admin, "");
    fixture.call(&tenant, "VolumeService/CreateVolume", volume("fresh")).expect("create volume");
    let seen = |caller: &Caller, method| fixture.call(caller, method, json!({})).expect(method).to_string();
    for method in ["EventService/ListEvents", "BackupService/ListBackups"] {
        assert!(seen(&fixture.administrator, method).contains("secret"), "{method}");
        assert!(!seen(&tenant, method).contains("secret"), "{method}");
    }
    assert!(seen(&tenant, "EventService/ListEvents").contains("fresh"));
    let restore = json!({ "source": name["name"], "volume": { "display_name": "stolen" } });
    let refusal =
        fixture.call(&tenant, "BackupService/RestoreBackup", restore).expect_err("it is not visible");
    assert_eq!(refusal.code(), Code::NotFound, "{refusal}");
}
