//! A project with one object of every kind.

use std::time::{Duration, Instant};

use serde_json::Value;
use uuid::Uuid;

use super::requests::Caller;
use crate::cluster::TIMEOUT;

/// Creates the objects. The requests for backups and snapshots come last, because they wait for a primary.
#[rustfmt::skip]
const SETUP: &[(&str, &str)] = &[
    ("VolumeService/CreateVolume", r#"{"display_name": "$db", $small}"#),
    ("VolumeService/CreateVolume", r#"{"display_name": "$disk", $small}"#),
    ("VolumeService/CreateVolume", r#"{"display_name": "$old", $small}"#),
    ("VolumeService/DeleteVolume", r#"{"name": "volumes/$old"}"#),
    ("VolumeService/RegisterHost", r#"{"host": "$node"}"#),
    ("VolumeService/GrantHost", r#"{"name": "volumes/$db", "host_nqn": "$guest", "generate_keys": true}"#),
    ("AttachmentService/AttachVolume", r#"{"name": "volumes/$disk", "host_nqn": "$client", "host_name": "c"}"#),
    ("HostService/CreateHost", r#"{"host_nqn": "$host"}"#),
    ("CredentialService/CreateCredential", r#"{"display_name": "$key", "role": "CREDENTIAL_ROLE_HOST",
        "host_nqn": "$host", "volumes": ["volumes/$disk"]}"#),
    ("PolicyService/SetPolicy", r#"{"policy": {"display_name": "$policy", "labels": {"a": "b"}, $yearly}}"#),
    ("PolicyService/SetPolicy", r#"{"policy": {"display_name": "own", "owner_volume": "$db", $yearly}}"#),
    ("SnapshotService/CreateSnapshot", r#"{"display_name": "$snap", "volumes": ["volumes/$db"]}"#),
    ("BackupService/CreateBackup",
        r#"{"target": "backupTargets/t", "display_name": "copy", "snapshot": "volumes/$db/snapshots/$snap"}"#),
];

/// Shows everything that a tenant has.
const INVENTORY: &[(&str, &str)] = &[
    ("VolumeService/ListVolumes", "{}"),
    ("SnapshotService/ListSnapshots", "{}"),
    ("TrashService/ListTrash", "{}"),
    ("HostService/ListHosts", "{}"),
    ("CredentialService/ListCredentials", "{}"),
    ("BackupService/ListBackups", r#"{"target": "backupTargets/t"}"#),
    ("PolicyService/ListPolicies", "{}"),
];

/// The fields in the inventory that change without a request.
const VOLATILE_FIELDS: &[&str] =
    &["health", "reason", "conditions", "blocks", "scrub", "replicas", "expireTime", "nextTime"];

/// The ways to name an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Naming {
    Bare,
    Qualified,
    Uid,
    ShortId,
}

/// The values for the placeholders of a request.
pub(super) struct Names(Vec<(&'static str, String)>);

impl Names {
    pub(super) fn fill(&self, request: &str) -> String {
        self.0.iter().fold(request.to_owned(), |text, (placeholder, name)| text.replace(placeholder, name))
    }

    /// Replaces the names in an error message by their placeholders.
    pub(super) fn mask(&self, message: &str) -> String {
        self.0.iter().fold(message.to_owned(), |text, (placeholder, name)| text.replace(name, placeholder))
    }
}

pub(super) struct Tenant {
    pub(super) project: &'static str,
    /// Part of the name of each object.
    word: &'static str,
    /// The UIDs of `$db`, `$disk`, `$old`, `$snap` and `$backup`.
    uids: [String; 5],
}

fn remove_volatile(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, _| !VOLATILE_FIELDS.contains(&name.as_str()));
            fields.values_mut().for_each(remove_volatile);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_volatile),
        _ => {}
    }
}

impl Tenant {
    /// Returns a tenant whose project and objects do not exist.
    pub(super) fn missing(project: &'static str, word: &'static str) -> Self {
        Self { project, word, uids: std::array::from_fn(|_| Uuid::new_v4().to_string()) }
    }

    /// Creates the objects in an existing project.
    pub(super) async fn create(administrator: &Caller, project: &'static str, word: &'static str) -> Self {
        let caller = Caller { project, ..administrator.clone() };
        let mut tenant = Self::missing(project, word);
        let names = tenant.names(Naming::Bare);
        let mut uids = Vec::new();
        for (method, request) in SETUP {
            let response = caller.call(method, &names.fill(request)).await.expect(method);
            let pointer = match *method {
                "VolumeService/CreateVolume" => "/volume/uid",
                "SnapshotService/CreateSnapshot" => "/snapshots/0/uid",
                "BackupService/CreateBackup" => "/backups/0/uid",
                _ => continue,
            };
            uids.push(response.pointer(pointer).and_then(Value::as_str).expect(method).to_owned());
        }
        tenant.uids = uids.try_into().expect("five objects have a UID");

        let request = names.fill(r#"{"name": "backupTargets/t/backups/$backup"}"#);
        let started = Instant::now();
        loop {
            let response = caller.call("BackupService/GetBackup", &request).await.expect("get backup");
            if response["backup"]["state"] == "BACKUP_STATE_COMPLETE" {
                return tenant;
            }
            assert!(started.elapsed() < TIMEOUT, "the backup is not complete: {response}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Returns the names, of which none contains a later one.
    pub(super) fn names(&self, naming: Naming) -> Names {
        let Self { project, word, uids: [db, disk, old, snapshot, backup] } = self;
        let prefix = if naming == Naming::Qualified { format!("{project}/") } else { String::new() };
        let pick = |name: String, uid: &str| match naming {
            Naming::Bare | Naming::Qualified => name,
            Naming::Uid => uid.to_owned(),
            Naming::ShortId => uid[..8].to_owned(),
        };
        Names(vec![
            ("$backup", pick(format!("{prefix}{word}-db@copy"), backup)),
            ("$db", pick(format!("{prefix}{word}-db"), db)),
            ("$disk", pick(format!("{prefix}{word}-disk"), disk)),
            ("$old", pick(format!("{prefix}{word}-old"), old)),
            ("$snap", pick(format!("{word}-snap"), snapshot)),
            ("$policy", format!("{prefix}{word}-policy")),
            ("$key", format!("{word}-key")),
            ("$node", format!("{word}-node")),
            ("$host", format!("nqn.2026-01.test:{word}-host")),
            ("$guest", format!("nqn.2026-01.test:{word}-guest")),
            ("$project", (*project).to_owned()),
        ])
    }

    /// Returns whether `text` has the name or the UID of one of the objects.
    pub(super) fn is_mentioned_in(&self, text: &str) -> bool {
        text.contains(self.word) || self.uids.iter().any(|uid| text.contains(&uid[..8]))
    }

    pub(super) async fn inventory(&self, administrator: &Caller) -> Vec<Value> {
        let caller = Caller { project: self.project, ..administrator.clone() };
        let mut all = Vec::new();
        for (method, request) in INVENTORY {
            let mut response = caller.call(method, request).await.expect(method);
            remove_volatile(&mut response);
            all.push(response);
        }
        all
    }
}
