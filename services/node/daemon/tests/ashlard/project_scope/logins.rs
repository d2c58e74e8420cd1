//! Logins, and the calls that a console makes with them (decision 85).

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use ashlar_api::roles;
use ashlar_control::credentials::CredentialRole as Role;
use ashlar_proto::credential::connect_from;
use ashlar_proto::login::{Login, generate_secret};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::WatchEventsRequest;
use ashlar_proto::v1::event_service_client::EventServiceClient;
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::requests::{CLIENT_NQN, Caller};
use super::{Fixture, caller, is_refused};
use crate::cluster::TIMEOUT;
use crate::credentials::methods;
use crate::process::text;

const GET_CALLER: &str = "CredentialService/GetCaller";
const CREATE_LOGIN: &str = "CredentialService/CreateLogin";
const REDEEM_LOGIN: &str = "CredentialService/RedeemLogin";
const END_LOGIN: &str = "CredentialService/EndLogin";

const ORIGIN: &str = "https://console";

fn string(value: &Value) -> String {
    value.as_str().expect("the field is set").to_owned()
}

impl Fixture {
    fn socket(&self) -> PathBuf {
        self.member.dir.join("state").join(ashlar_proto::SOCKET)
    }

    fn call_with(&self, api: &Path, method: &str, request: Value) -> Result<Value, Option<Reason>> {
        let result = self.call(&caller(&self.runtime, api.to_owned()), method, request);
        result.map_err(|status| Reason::from_status(&status))
    }

    fn create_code(&self, user: &Path) -> Result<String, Option<Reason>> {
        self.call_with(user, CREATE_LOGIN, json!({ "origin_url": ORIGIN }))
            .map(|created| string(&created["code"]))
    }

    fn redeem(&self, console: &Path, code: &str, origin: &str) -> Result<String, Option<Reason>> {
        let redeemed =
            self.call_with(console, REDEEM_LOGIN, json!({ "code": code, "origin_urls": [origin] }));
        redeemed.map(|redeemed| string(&redeemed["secret"]))
    }

    fn presenting(&self, api: &Path, login: &Login) -> Caller {
        let connection = self.runtime.block_on(connect_from(api, TIMEOUT, 0, None));
        Caller { channel: connection.expect("connect to member").channel(Some(login)), project: "" }
    }

    fn with_secret(&self, api: &Path, secret: &str) -> Caller {
        self.presenting(api, &Login::from_secret(secret).expect("parse secret"))
    }

    /// Connects with the credential `console`, and acts for the credential `user`.
    pub(super) fn logged_in(&self, console: &Path, user: &Path) -> Caller {
        let code = self.create_code(user).expect("create login");
        self.with_secret(console, &self.redeem(console, &code, ORIGIN).expect("redeem code"))
    }

    fn login_name(&self, caller: &Caller) -> String {
        string(&self.identify(caller).expect("get caller")["login"]["displayName"])
    }

    fn identify(&self, caller: &Caller) -> Result<Value, Option<Reason>> {
        self.call(caller, GET_CALLER, json!({})).map_err(|status| Reason::from_status(&status))
    }

    fn revoke(&self, name: &str) {
        self.run("CredentialService/DeleteCredential", json!({ "name": format!("credentials/{name}") }));
    }
}

#[test]
fn console_has_only_the_listed_rights_of_its_user() {
    let fixture = Fixture::start(&[]);
    let console = fixture.credential("console", "", Role::Console, "");
    for role in [Role::Viewer, Role::Admin] {
        let caller = fixture.logged_in(&console, &fixture.credential(&role.to_string(), "", role, ""));
        for method in methods() {
            let (_, _, allowed) = roles::lookup(&method).expect("method is in the table");
            let request = match method.as_str() {
                "VolumeService/UpdateVolume" => json!({ "update_mask": "sizeBytes" }),
                "CredentialService/CreateCredential" => json!({ "role": "CREDENTIAL_ROLE_HOST" }),
                END_LOGIN => continue,
                _ => json!({}),
            };
            let may_call = allowed.contains(&role) && roles::is_open_to_consoles(&method);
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
    let caller = fixture.logged_in(&console, &fixture.credential("alice", "", Role::Admin, ""));
    let hosts = json!({ "display_name": "copy", "host_nqns": ["nqn.2026-01.test:intruder"] });
    for (method, request) in [
        (
            "CredentialService/CreateCredential",
            json!({ "display_name": "new", "role": "CREDENTIAL_ROLE_ADMIN" }),
        ),
        (
            "CredentialService/CreateCredential",
            json!({ "role": "CREDENTIAL_ROLE_HOST", "outlive_creator": true }),
        ),
        (CREATE_LOGIN, json!({ "origin_url": ORIGIN })),
        ("ClusterService/CreateJoinToken", json!({})),
        ("ClusterService/BackupCluster", json!({})),
        ("HostService/GetHostKeys", json!({})),
        ("ImageService/ExportImage", json!({})),
        ("VolumeService/UpdateVolume", json!({ "update_mask": "spec.deleteProtection" })),
        ("VolumeService/UpdateVolume", json!({ "update_mask": "spec.requiredSecurity.tls" })),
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
        ("console", fixture.logged_in(&console, &alice), true),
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
fn code_works_once_and_its_login_only_at_that_console() {
    let fixture = Fixture::start(&["red", "green"]);
    let console = fixture.credential("console", "red", Role::Console, "");
    let other = fixture.credential("other", "", Role::Console, "");
    let alice = fixture.credential("alice", "", Role::Admin, "");
    let viewer = fixture.credential("viewer", "green", Role::Viewer, "");
    let plugin = fixture.credential("plugin", "red", Role::CsiController, "");
    let not_allowed = Some(Some(Reason::NotAllowed));
    let invalid = Some(Some(Reason::BadCredential));

    assert_eq!(fixture.create_code(&plugin).err(), not_allowed);
    assert_eq!(fixture.create_code(&console).err(), not_allowed);
    assert_eq!(fixture.create_code(&fixture.socket()).err(), Some(Some(Reason::InvalidField)));
    let foreign = fixture.create_code(&viewer).expect("create login");
    assert_eq!(fixture.redeem(&console, &foreign, ORIGIN).err(), not_allowed);

    let code = fixture.create_code(&alice).expect("create login");
    assert_eq!(fixture.identify(&fixture.with_secret(&console, &code)).err(), invalid);
    assert_eq!(fixture.redeem(&viewer, &code, ORIGIN).err(), not_allowed);
    assert_eq!(fixture.redeem(&other, &code, "https://other").err(), invalid);
    let racer = caller(&fixture.runtime, console.clone());
    let request = json!({ "code": code, "origin_urls": [ORIGIN] }).to_string();
    let results = fixture.runtime.block_on(join_all((0..8).map(|_| racer.call(REDEEM_LOGIN, &request))));
    let secrets = Vec::from_iter(results.iter().flatten().map(|redeemed| string(&redeemed["secret"])));
    let [secret] = &secrets[..] else { panic!("exactly one call succeeds: {results:?}") };

    let identity = fixture.identify(&fixture.with_secret(&console, secret)).expect("get caller");
    assert_eq!(identity["displayName"], "alice");
    assert_eq!(identity["project"], "red");
    assert_eq!(fixture.redeem(&other, secret, ORIGIN).err(), invalid);
    assert_eq!(fixture.identify(&fixture.with_secret(&other, secret)).err(), invalid);
    assert_eq!(fixture.identify(&fixture.with_secret(&console, &generate_secret())).err(), invalid);
    assert_eq!(fixture.identify(&fixture.with_secret(&viewer, secret)).err(), not_allowed);
    assert_eq!(fixture.identify(&fixture.with_secret(&fixture.socket(), secret)).err(), not_allowed);
}

#[test]
fn logins_are_listed_and_revoked_within_their_project() {
    const LIST: &str = "CredentialService/ListCredentials";
    let fixture = Fixture::start(&["red"]);
    let console = fixture.credential("console", "", Role::Console, "");
    let tenant = fixture.limited("red", Role::Admin, "");
    let own = fixture.logged_in(&console, &fixture.credential("bob", "red", Role::Viewer, ""));
    let foreign = fixture.logged_in(&console, &fixture.credential("alice", "", Role::Viewer, ""));
    for (login, is_own) in [(&own, true), (&foreign, false)] {
        let name = fixture.login_name(login);
        assert!(fixture.run(LIST, json!({})).to_string().contains(&name));
        assert_eq!(fixture.call(&tenant, LIST, json!({})).expect(LIST).to_string().contains(&name), is_own);
        let request = json!({ "name": format!("credentials/{name}") });
        assert_eq!(fixture.call(&tenant, "CredentialService/DeleteCredential", request).is_ok(), is_own);
        assert_eq!(fixture.identify(login).is_err(), is_own);
    }
    fixture.call(&foreign, END_LOGIN, json!({})).expect("end login");
    assert_eq!(fixture.identify(&foreign), Err(Some(Reason::BadCredential)));
    assert!(!fixture.run(LIST, json!({})).to_string().contains("login."));
}

/// A loopback console reports the age of its session, so this test need not wait. Shared ones get the same checks.
#[test]
fn lasting_changes_need_a_recent_login() {
    let fixture = Fixture::start(&[]);
    let aged = |minutes| {
        let started_at = SystemTime::now() - Duration::from_mins(minutes);
        fixture.presenting(&fixture.socket(), &Login::Local { started_at })
    };
    let needs_login = |caller: &Caller, method: &str, request: &Value| {
        let result = fixture.call(caller, method, request.clone());
        result.is_err_and(|status| Reason::from_status(&status) == Some(Reason::LoginTooOld))
    };
    let replicas = |count: u32| {
        let volume = json!({ "name": "volumes/db", "spec": { "replica_count": count } });
        json!({ "volume": volume, "update_mask": "spec.replicaCount" })
    };
    let with_host = json!({ "host_nqns": [CLIENT_NQN] });
    for (method, request, is_lasting) in [
        ("VolumeService/GrantHost", json!({}), true),
        ("VolumeService/CreateVolume", with_host.clone(), true),
        ("VolumeService/CloneVolume", json!({ "volume": with_host }), true),
        ("VolumeService/UpdateVolume", replicas(0), true),
        ("CredentialService/CreateCredential", json!({}), true),
        ("CredentialService/UpdateCredential", json!({ "add_volumes": ["volumes/db"] }), true),
        ("CredentialService/UpdateCredential", json!({ "remove_volumes": ["volumes/db"] }), false),
        ("BackupService/DeleteBackup", json!({}), true),
        ("BackupService/SetBackupTarget", json!({}), true),
        ("PolicyService/SetPolicy", json!({}), true),
        ("NotificationService/DeleteReceiver", json!({}), true),
        ("NotificationService/SetReceiver", json!({}), true),
        ("VolumeService/RevokeHost", json!({}), false),
        ("VolumeService/CreateVolume", json!({}), false),
        ("VolumeService/UpdateVolume", replicas(3), false),
    ] {
        assert_eq!(needs_login(&aged(15), method, &request), is_lasting, "{method} {request}");
        assert!(!needs_login(&aged(1), method, &request), "{method} {request}");
    }
}

#[test]
fn deleting_the_login_or_either_credential_ends_calls_and_watches() {
    let fixture = Fixture::start(&[]);
    for (console, user, deleted) in
        [("first", "alice", Some("alice")), ("second", "bob", Some("second")), ("third", "carol", None)]
    {
        let console = fixture.credential(console, "", Role::Console, "");
        let caller = fixture.logged_in(&console, &fixture.credential(user, "", Role::Viewer, ""));
        let mut client = EventServiceClient::new(caller.channel.clone());
        let watch = fixture.runtime.block_on(client.watch_events(WatchEventsRequest::default()));
        let mut events = watch.expect("start watch").into_inner();
        fixture.revoke(deleted.unwrap_or(&fixture.login_name(&caller)));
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
    let caller = fixture.logged_in(&console, &fixture.credential("alice", "", Role::Admin, ""));
    let method = "VolumeService/DeleteVolume";
    fixture.call(&caller, method, json!({ "name": "volumes/db" })).expect("delete volume");
    let daemon = fixture.member.daemon.as_mut().expect("daemon is running");
    let mut records = std::iter::repeat_with(|| daemon.log_line("API call"));
    for (method, principal) in [
        (CREATE_LOGIN, "credential:alice"),
        (REDEEM_LOGIN, "credential:web"),
        (method, "credential:alice via web"),
    ] {
        let record = records.find(|record| text(record, "method") == method).expect("the call is audited");
        assert_eq!(text(&record, "principal"), principal);
    }
}
