//! A request for each method that a limited credential may call, and a client that sends them.

use ashlar_proto::credential::Channel;
use ashlar_proto::project::PROJECT_HEADER;
use ashlar_proto::rpc::BytesCodec;
use prost::Message as _;
use prost::bytes::Bytes;
use prost_reflect::{DynamicMessage, Value as FieldValue};
use serde_json::Value;
use tonic::client::Grpc;
use tonic::{Request, Status};

/// Methods with requests in JSON, where `$NAME` stands for an object of a tenant. In this order, every role finds the
/// objects of its own project.
#[rustfmt::skip]
pub(super) const REQUESTS: &[(&str, &str)] = &[
    ("ClusterService/GetCluster", "{}"),
    ("ClusterService/GetHealth", "{}"),
    ("ProjectService/ListProjects", "{}"),
    ("ProjectService/GetProject", r#"{"name": "projects/$project"}"#),
    ("VolumeService/ListVolumes", r#"{"include_usage": true}"#),
    ("VolumeService/GetVolume", r#"{"name": "volumes/$db", "host_nqn": "$guest", "allow_stale": true}"#),
    ("VolumeService/GetCapacity", r#"{"spec": {"replica_count": 1}}"#),
    ("VolumeService/MeasureLatency", r#"{"name": "volumes/$db", "interval": "0.1s"}"#),
    ("StatisticsService/GetIoStatistics", "{}"),
    ("StatisticsService/GetIoStatistics", r#"{"volume": "volumes/$db"}"#),
    ("VolumeService/CheckVolume", r#"{"request": {"display_name": "$project/new", $small}}"#),
    ("VolumeService/CreateVolume", r#"{"display_name": "$project/new", $small}"#),
    ("VolumeService/CloneVolume", r#"{"source": "volumes/$db", "volume": {"display_name": "a"}}"#),
    ("VolumeService/CloneVolume", r#"{"source": "volumes/-/snapshots/$snap", "volume": {"display_name": "b"}}"#),
    ("VolumeService/FlattenVolume", r#"{"name": "volumes/$db"}"#),
    ("VolumeService/UpdateVolume", r#"{"volume": {"name": "volumes/$db"}, "update_mask": "spec.ioLimits"}"#),
    ("VolumeService/RegisterHost", r#"{"host": "worker"}"#),
    ("VolumeService/CheckHost", r#"{"host": "$node"}"#),
    ("VolumeService/BindHost", r#"{"name": "volumes/$db", "host_nqn": "$guest", "any_address": true}"#),
    ("VolumeService/RecordFormat", r#"{"name": "volumes/$db", "host_nqn": "$guest", "filesystem": "xfs"}"#),
    ("VolumeService/ClearReservation", r#"{"name": "volumes/$db"}"#),
    ("VolumeService/ScrubVolume", r#"{"name": "volumes/$db"}"#),
    ("VolumeService/CancelScrub", r#"{"name": "volumes/$db"}"#),
    ("VolumeService/AcceptLostBlocks", r#"{"name": "volumes/$db", "accept_data_loss": true}"#),
    ("OperationService/ListOperations", "{}"),
    ("OperationService/WatchOperations", "{}"),
    ("OperationService/GetOperation", r#"{"name": "operations/scrub-$db"}"#),
    ("AttachmentService/AttachVolume", r#"{"name": "volumes/$disk", "host_nqn": "$client", "host_name": "c"}"#),
    ("AttachmentService/GetAttachment", r#"{"name": "volumes/$disk", "host_nqn": "$client"}"#),
    ("AttachmentService/DetachVolume", r#"{"name": "volumes/$disk", "host_nqn": "$client"}"#),
    ("HostService/ListHosts", "{}"),
    ("HostService/ListConnections", "{}"),
    ("HostService/CreateHost", r#"{"host_nqn": "nqn.2026-01.test:new"}"#),
    ("HostService/GetHost", r#"{"host_nqn": "$host"}"#),
    ("HostService/GetHostKeys", r#"{"host_nqn": "$guest"}"#),
    ("HostService/RotateHostKeys", r#"{"host_nqn": "$host", "generate": ["KEY_TYPE_HOST"]}"#),
    ("HostService/FinishKeyRotation", r#"{"host_nqn": "$host"}"#),
    ("HostService/RevokeHostKeys", r#"{"host_nqn": "$host"}"#),
    ("HostService/DeleteHost", r#"{"host_nqn": "$host"}"#),
    ("VolumeService/GrantHost", r#"{"name": "volumes/$db", "host_nqn": "nqn.2026-01.test:other"}"#),
    ("VolumeService/RevokeHost", r#"{"name": "volumes/$db", "host_nqn": "$guest"}"#),
    ("CredentialService/GetCaller", "{}"),
    ("CredentialService/ListCredentials", "{}"),
    ("CredentialService/CreateCredential",
        r#"{"display_name": "new", "role": "CREDENTIAL_ROLE_ADMIN", "project": "$project"}"#),
    ("CredentialService/CreateCredential", r#"{"display_name": "new-host", "role": "CREDENTIAL_ROLE_HOST",
        "host_nqn": "$client", "volumes": ["volumes/$db"]}"#),
    ("CredentialService/UpdateCredential", r#"{"name": "credentials/$key", "add_volumes": ["volumes/$db"]}"#),
    ("CredentialService/UpdateCredential", r#"{"name": "credentials/new-host", "add_volumes": ["volumes/$disk"]}"#),
    ("CredentialService/DeleteCredential", r#"{"name": "credentials/$key"}"#),
    ("SnapshotService/CreateSnapshot", r#"{"display_name": "new", "volumes": ["volumes/$db"]}"#),
    ("SnapshotService/ListSnapshots", r#"{"include_space": true}"#),
    ("SnapshotService/ListSnapshots", r#"{"volume": "volumes/$db"}"#),
    ("SnapshotService/ListSnapshots", r#"{"snapshot": "$snap"}"#),
    ("SnapshotService/GetSnapshot", r#"{"name": "volumes/$db/snapshots/$snap"}"#),
    ("SnapshotService/ListChangedRanges", r#"{"name": "volumes/-/snapshots/$snap"}"#),
    ("ImageService/ExportImage", r#"{"source": "volumes/$db/snapshots/$snap"}"#),
    ("ImageService/ImportImage", r#"{"volume": {"display_name": "$project/image", $small}, "last": true}"#),
    ("BackupService/ListBackupTargets", "{}"),
    ("BackupService/ListBackups", r#"{"target": "backupTargets/t"}"#),
    ("BackupService/ListBackups", r#"{"target": "backupTargets/t", "volume": "$db"}"#),
    ("BackupService/GetBackup", r#"{"name": "backupTargets/t/backups/$backup"}"#),
    ("BackupService/VerifyBackup", r#"{"name": "backupTargets/t/backups/$backup"}"#),
    ("BackupService/CreateBackup",
        r#"{"target": "backupTargets/t", "display_name": "new", "volumes": ["volumes/$db"]}"#),
    ("BackupService/CreateBackup",
        r#"{"target": "backupTargets/t", "display_name": "newer", "snapshot": "volumes/-/snapshots/$snap"}"#),
    ("BackupService/RestoreBackup",
        r#"{"source": "backupTargets/t/backups/$backup", "volume": {"display_name": "restored"}}"#),
    ("BackupService/RestoreBackupInPlace",
        r#"{"source": "backupTargets/t/backups/$backup", "volume": "volumes/$db"}"#),
    ("BackupService/AcknowledgeRestoreDamage", r#"{"name": "volumes/$db"}"#),
    ("BackupService/PromoteStandby", r#"{"name": "volumes/$db"}"#),
    ("BackupService/DismissStoppedBackups", r#"{"volume": "volumes/$db"}"#),
    ("BackupService/DismissStoppedBackups", r#"{"volume": "volumes/-"}"#),
    ("BackupService/DeleteBackup", r#"{"name": "backupTargets/t/backups/$backup"}"#),
    ("PolicyService/SetPolicy", r#"{"policy": {"display_name": "one", "volumes": ["$db"], $yearly}}"#),
    ("PolicyService/SetPolicy", r#"{"policy": {"display_name": "all", "cluster_default": true, $yearly}}"#),
    ("PolicyService/SetPolicy", r#"{"policy": {"display_name": "own", "owner_volume": "$db", $yearly}}"#),
    ("PolicyService/SetPolicy",
        r#"{"policy": {"display_name": "own", "owner_volume": "$db", "target": "backupTargets/t", $yearly}}"#),
    ("PolicyService/ListPolicies", "{}"),
    ("PolicyService/ListPolicies", r#"{"volume": "$db"}"#),
    ("PolicyService/GetPolicy", r#"{"name": "policies/$db@own", "target": ""}"#),
    ("PolicyService/DeletePolicy",
        r#"{"name": "policies/$db@own", "target": "backupTargets/t", "confirmation": "any"}"#),
    ("PolicyService/DeletePolicy", r#"{"name": "policies/$db@own"}"#),
    ("PolicyService/DeletePolicy", r#"{"name": "policies/$db@own", "confirmation": "any"}"#),
    ("PolicyService/GetPolicy", r#"{"name": "policies/$policy"}"#),
    ("PolicyService/DeletePolicy", r#"{"name": "policies/$policy", "confirmation": "any"}"#),
    ("VolumeService/RevertVolume", r#"{"name": "volumes/$db", "snapshot": "$snap"}"#),
    ("SnapshotService/DeleteSnapshot", r#"{"name": "volumes/-/snapshots/$snap"}"#),
    ("VolumeService/RecoverVolume", r#"{"name": "volumes/$db", "node": "nodes/a", "accept_data_loss": true}"#),
    ("TrashService/ListTrash", "{}"),
    ("TrashService/UndeleteVolume", r#"{"name": "trash/$old"}"#),
    ("VolumeService/DeleteVolume", r#"{"name": "volumes/$disk", "force": true}"#),
    ("TrashService/PurgeVolume", r#"{"name": "trash/$disk"}"#),
    ("EventService/ListEvents", r#"{"page_size": 1000}"#),
    ("EventService/WatchEvents", r#"{"after_revision": 1}"#),
];

/// The host to which every tenant's volume `$disk` is attached.
pub(super) const CLIENT_NQN: &str = "nqn.2026-01.test:client";

/// Parts of requests that are the same for all tenants.
const FRAGMENTS: [(&str, &str); 3] = [
    ("$client", CLIENT_NQN),
    ("$small", r#""size_bytes": 4194304, "spec": {"replica_count": 1}"#),
    ("$yearly", r#""cron": "0 0 1 1 *", "keep": {"last": 1}"#),
];

/// Calls any method of the API.
#[derive(Clone)]
pub(super) struct Caller {
    pub(super) channel: Channel,
    /// The value of the project header. Empty selects none.
    pub(super) project: &'static str,
}

impl Caller {
    /// Returns the first response, or null if a stream has none. A request for a credential gets a new certificate.
    pub(super) async fn call(&self, method: &str, json: &str) -> Result<Value, Status> {
        let (service, name) = method.split_once('/').expect("name has a service and a method");
        let descriptors = ashlar_proto::descriptor_pool().expect("decode descriptors");
        let service = descriptors.get_service_by_name(&format!("ashlar.v1.{service}")).expect(method);
        let descriptor = service.methods().find(|candidate| candidate.name() == name).expect(method);
        let json = FRAGMENTS.iter().fold(json.to_owned(), |json, (name, text)| json.replace(name, text));
        let fields: Value = serde_json::from_str(&json).expect(&json);
        let mut message = DynamicMessage::deserialize(descriptor.input(), fields).expect(&json);
        if name == "CreateCredential" {
            let key = rcgen::KeyPair::generate().expect("generate key");
            let certificate =
                rcgen::CertificateParams::default().self_signed(&key).expect("sign certificate");
            message.set_field_by_name("certificate", FieldValue::Bytes(certificate.der().to_vec().into()));
        }
        let mut request = Request::new(Bytes::from(message.encode_to_vec()));
        request.metadata_mut().insert(PROJECT_HEADER, self.project.parse().expect("valid header"));

        let mut client = Grpc::new(self.channel.clone());
        client.ready().await.expect("channel is ready");
        let path = format!("/ashlar.v1.{method}").parse().expect("valid method path");
        let mut responses = client.server_streaming(request, path, BytesCodec).await?.into_inner();
        let Some(bytes) = responses.message().await? else { return Ok(Value::Null) };
        let response = DynamicMessage::decode(descriptor.output(), bytes).expect("decode response");
        Ok(serde_json::to_value(&response).expect("convert response"))
    }
}
