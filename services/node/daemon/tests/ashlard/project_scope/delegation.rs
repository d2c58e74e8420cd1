//! Calls that a console makes in the name of a user (decision 85).

use std::path::Path;
use std::time::{Duration, SystemTime};

use ashlar_api::roles;
use ashlar_client::login_link::sign_token;
use ashlar_control::credentials::CredentialRole as Role;
use ashlar_proto::credential::{Credential, connect_from};
use ashlar_proto::delegation::Delegation;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::WatchEventsRequest;
use ashlar_proto::v1::event_service_client::EventServiceClient;
use serde_json::{Value, json};

use super::requests::Caller;
use super::{Fixture, is_refused};
use crate::cluster::TIMEOUT;
use crate::credentials::methods;
use crate::process::text;

const GET_CALLER: &str = "CredentialService/GetCaller";

const LIFETIME: Duration = Duration::from_hours(1);

fn sign(user: &Credential, now: SystemTime) -> Delegation {
    let token = sign_token(user, "https://console", now, LIFETIME).expect("sign token");
    Delegation::parse(token.as_bytes()).expect("parse token")
}

fn read(file: &Path) -> Credential {
    Credential::read(file).expect("read credential")
}

impl Fixture {
    fn presenting(&self, api: &Path, delegation: &Delegation) -> Caller {
        let connection = self.runtime.block_on(connect_from(api, TIMEOUT, 0, None));
        Caller { channel: connection.expect("connect to member").channel(Some(delegation)), project: "" }
    }

    /// Connects with the credential `console`, and acts for the credential `user`.
    pub(super) fn delegated(&self, console: &Path, user: &Path) -> Caller {
        self.presenting(console, &sign(&read(user), SystemTime::now()))
    }

    fn identify(&self, caller: &Caller) -> Result<Value, Option<Reason>> {
        self.call(caller, GET_CALLER, json!({})).map_err(|status| Reason::from_status(&status))
    }

    fn revoke(&self, name: &str) {
        self.run("CredentialService/DeleteCredential", json!({ "name": format!("credentials/{name}") }));
    }
}

#[test]
fn console_has_only_the_delegable_rights_of_its_user() {
    let fixture = Fixture::start(&[]);
    let console = fixture.credential("console", "", Role::Console, "");
    for role in [Role::Viewer, Role::Admin] {
        let caller = fixture.delegated(&console, &fixture.credential(&role.to_string(), "", role, ""));
        for method in methods() {
            let (_, _, allowed) = roles::lookup(&method).expect("method is in the table");
            let request = match method.as_str() {
                "VolumeService/UpdateVolume" => json!({ "update_mask": "sizeBytes" }),
                _ => json!({}),
            };
            let may_call = allowed.contains(&role) && roles::is_delegable(&method);
            // A watch without changes never answers.
            if may_call && method.contains("/Watch") {
                continue;
            }
            let result = fixture.call(&caller, &method, request);
            assert_eq!(is_refused(&result), !may_call, "{role} calls {method}: {result:?}");
        }
    }
}

#[test]
fn console_can_neither_keep_access_nor_bypass_the_trash() {
    let fixture = Fixture::start(&["red"]);
    let console = fixture.credential("console", "", Role::Console, "");
    let caller = fixture.delegated(&console, &fixture.credential("alice", "", Role::Admin, ""));
    let hosts = json!({ "display_name": "copy", "host_nqns": ["nqn.2026-01.test:intruder"] });
    for (method, request) in [
        ("CredentialService/CreateCredential", json!({ "display_name": "new" })),
        ("ClusterService/CreateJoinToken", json!({})),
        ("ClusterService/BackupCluster", json!({})),
        ("HostService/GetHostKeys", json!({})),
        ("ImageService/ExportImage", json!({})),
        ("BackupService/SetBackupTarget", json!({})),
        ("VolumeService/GrantHost", json!({})),
        ("VolumeService/UpdateVolume", json!({ "update_mask": "sizeBytes,allowAnyHost" })),
        ("VolumeService/CloneVolume", json!({ "source": "volumes/db", "volume": hosts })),
        ("BackupService/RestoreBackup", json!({ "volume": { "allow_any_host": true } })),
        ("VolumeService/DeleteVolume", json!({ "name": "volumes/db", "purge": true })),
        ("DeviceService/AddDevice", json!({ "force": true })),
    ] {
        let refusal = fixture.call(&caller, method, request).expect_err(method);
        assert!(refusal.message().starts_with("a console cannot"), "{method}: {refusal}");
    }
    let clone = |name: &str| json!({ "source": "volumes/db", "volume": { "display_name": name } });
    let refusal = fixture.call(&caller, "VolumeService/CloneVolume", clone("red/copy"));
    let refusal = refusal.expect_err("the copy would leave its project");
    assert!(refusal.message().contains("outside project"), "{refusal}");
    fixture.call(&caller, "VolumeService/CloneVolume", clone("copy")).expect("clone within the project");
}

#[test]
fn copies_by_consoles_and_csi_controllers_keep_their_protection() {
    let fixture = Fixture::start(&[]);
    let spec = json!({ "replica_count": 1, "required_security": { "tls": true } });
    let source = json!({ "display_name": "strict", "size_bytes": 4 << 20, "spec": spec });
    fixture.run("VolumeService/CreateVolume", source);
    let console = fixture.credential("console", "", Role::Console, "");
    let alice = fixture.credential("alice", "", Role::Admin, "");
    for (name, caller, requires_tls) in [
        ("console", fixture.delegated(&console, &alice), true),
        ("controller", fixture.limited("default", Role::CsiController, ""), true),
        ("administrator", fixture.limited("default", Role::Admin, ""), false),
    ] {
        let copy = json!({ "display_name": name, "spec": { "required_security": {} } });
        let request = json!({ "source": "volumes/strict", "volume": copy });
        let created = fixture.call(&caller, "VolumeService/CloneVolume", request).expect(name);
        assert_eq!(created["volume"]["spec"]["requiredSecurity"]["tls"] == true, requires_tls, "{created}");
    }
}

#[test]
fn delegation_needs_a_console_and_a_genuine_signature_of_a_user() {
    let fixture = Fixture::start(&["red", "green"]);
    let console = fixture.credential("console", "red", Role::Console, "");
    let alice = fixture.credential("alice", "", Role::Admin, "");
    let viewer = fixture.credential("viewer", "green", Role::Viewer, "");
    let plugin = fixture.credential("plugin", "red", Role::CsiController, "");
    let socket = fixture.member.dir.join("state").join(ashlar_proto::SOCKET);

    let expected = json!({ "displayName": "alice", "role": "CREDENTIAL_ROLE_ADMIN", "project": "red" });
    assert_eq!(fixture.identify(&fixture.delegated(&console, &alice)), Ok(expected));
    for (api, user) in
        [(&viewer, &alice), (&socket, &alice), (&console, &viewer), (&console, &plugin), (&console, &console)]
    {
        let result = fixture.identify(&fixture.delegated(api, user));
        assert_eq!(result, Err(Some(Reason::NotAllowed)), "{} acts for {}", api.display(), user.display());
    }
    let now = SystemTime::now();
    let forged = sign(&Credential { key: read(&console).key, ..read(&alice) }, now);
    let expired = sign(&read(&alice), now - 2 * LIFETIME);
    for delegation in [forged, expired] {
        let result = fixture.identify(&fixture.presenting(&console, &delegation));
        assert_eq!(result, Err(Some(Reason::BadCredential)));
    }
}

#[test]
fn deleting_either_credential_ends_calls_and_watches() {
    let fixture = Fixture::start(&[]);
    for (console, user, deleted) in [("first", "alice", "alice"), ("second", "bob", "second")] {
        let console = fixture.credential(console, "", Role::Console, "");
        let caller = fixture.delegated(&console, &fixture.credential(user, "", Role::Viewer, ""));
        let mut client = EventServiceClient::new(caller.channel.clone());
        let watch = fixture.runtime.block_on(client.watch_events(WatchEventsRequest::default()));
        let mut events = watch.expect("start watch").into_inner();
        fixture.revoke(deleted);
        assert_eq!(fixture.identify(&caller), Err(Some(Reason::BadCredential)));
        let end = fixture.runtime.block_on(async {
            let drain = async {
                while events.message().await?.is_some() {}
                Ok::<_, tonic::Status>(())
            };
            tokio::time::timeout(TIMEOUT, drain).await
        });
        let refusal = end.expect("the watch ends").expect_err("the credential is deleted");
        assert_eq!(Reason::from_status(&refusal), Some(Reason::BadCredential));
    }
}

#[test]
fn audit_record_names_the_user_and_the_console() {
    let mut fixture = Fixture::start(&[]);
    let console = fixture.credential("web", "", Role::Console, "");
    let caller = fixture.delegated(&console, &fixture.credential("alice", "", Role::Admin, ""));
    let method = "VolumeService/DeleteVolume";
    fixture.call(&caller, method, json!({ "name": "volumes/db" })).expect("delete volume");
    let daemon = fixture.member.daemon.as_mut().expect("daemon is running");
    let mut records = std::iter::repeat_with(|| daemon.log_line("API call"));
    let record = records.find(|record| text(record, "method") == method).expect("the call is audited");
    assert_eq!(text(&record, "principal"), "credential:alice via web");
}
