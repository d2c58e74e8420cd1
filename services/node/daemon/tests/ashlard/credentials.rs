//! Authentication and role-based authorization on the network API.

use std::collections::BTreeSet;
use std::path::Path;

use ashlar_api::roles::METHODS;
use ashlar_control::credentials::CredentialRole as Role;
use ashlar_control_server::connect_to_join;
use ashlar_proto::credential::{Channel, Credential, RequestHeaders, connect};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::credential_service_client::CredentialServiceClient;
use ashlar_proto::v1::node_service_client::NodeServiceClient;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{
    CloneVolumeRequest, CreateCredentialRequest, CreateVolumeRequest, CredentialRole,
    DeleteCredentialRequest, DeleteVolumeRequest, GetVolumeRequest, ListNodesRequest, ListVolumesRequest,
    UpdateVolumeRequest, Volume, VolumeSpec,
};
use prost::Message as _;
use prost_types::{FieldMask, FileDescriptorSet};
use tonic::client::Grpc;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use crate::cluster::{Member, TIMEOUT};
use crate::devices::api;
use crate::process::{Daemon, text};
use crate::replication::eventually;
use crate::volumes::{device, temp_dir};

/// A host NQN without access to any volume.
const UNKNOWN_HOST: &str = "nqn.2014-08.org.nvmexpress:uuid:00000000-0000-4000-8000-000000000001";

/// Creates a credential that reaches the default project, and returns the path of its file.
fn create(member: &Member, name: &str, role: CredentialRole) -> std::path::PathBuf {
    let mut request = CreateCredentialRequest { display_name: name.to_owned(), ..Default::default() };
    request.set_role(role);
    if matches!(role, CredentialRole::CsiController | CredentialRole::CsiNode) {
        request.project = "default".to_owned();
    }
    register(member, request)
}

/// Like [`create`], for a request that lacks only the certificate.
pub(crate) fn register(member: &Member, request: CreateCredentialRequest) -> std::path::PathBuf {
    register_by(member, &member.dir.join("state").join(ashlar_proto::SOCKET), request)
}

/// Like [`register`], through the socket or with the credential file `creator`.
pub(crate) fn register_by(
    member: &Member,
    creator: &Path,
    request: CreateCredentialRequest,
) -> std::path::PathBuf {
    let file = member.dir.join(&request.display_name);
    let key = rcgen::KeyPair::generate().expect("generate key");
    let certificate = rcgen::CertificateParams::default().self_signed(&key).expect("sign certificate");
    let request = CreateCredentialRequest { certificate: certificate.der().to_vec(), ..request };
    let response = with_credential(creator, async |channel| {
        CredentialServiceClient::new(channel).create_credential(request).await
    });
    let response = response.expect("create credential").into_inner();
    let credential = Credential {
        addresses: response.addresses,
        ca_certificate: response.ca_certificate,
        certificate: certificate.pem(),
        key: key.serialize_pem(),
    };
    std::fs::write(&file, serde_json::to_vec(&credential).expect("serialize credential"))
        .expect("write file");
    file
}

/// Runs `work` on a channel authenticated with the credential in `file`.
pub(crate) fn with_credential<T>(file: &Path, work: impl AsyncFnOnce(Channel) -> T) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("create runtime");
    runtime.block_on(async { work(connect(file, TIMEOUT).await.expect("connect to member")).await })
}

/// Calls any method with a `GetVolumeRequest` for a nonexistent volume, which is enough to exercise authorization.
/// Returns when the response starts.
pub(crate) async fn call(channel: &Channel, path: &str, host_nqn: &str) -> Result<(), Status> {
    let mut client = Grpc::new(channel.clone());
    client.ready().await.expect("channel is ready");
    let codec = ProstCodec::<GetVolumeRequest, ()>::default();
    let request = GetVolumeRequest {
        name: "volumes/none".to_owned(),
        host_nqn: host_nqn.to_owned(),
        ..Default::default()
    };
    client
        .server_streaming(Request::new(request), path.parse().expect("valid method path"), codec)
        .await
        .map(drop)
}

/// Returns the names of all API methods.
pub(crate) fn methods() -> BTreeSet<String> {
    let files = FileDescriptorSet::decode(ashlar_proto::DESCRIPTORS).expect("decode descriptors");
    let files = files.file.into_iter().filter(|file| file.package() == "ashlar.v1");
    let methods_of = |service: prost_types::ServiceDescriptorProto| {
        let name = service.name().to_owned();
        service.method.into_iter().map(move |method| format!("{name}/{}", method.name()))
    };
    files.flat_map(|file| file.service).flat_map(methods_of).collect()
}

/// Starts a single-node cluster with one pool.
pub(crate) fn single_node(dir: &Path) -> Member {
    let disk = device(dir, "disk");
    let pool =
        format!("[[pool]]\nname = \"fast\"\n[[device]]\npath = \"{}\"\npool = \"fast\"\n", disk.display());
    let member = Member::start(dir, "a", &pool);
    member.init_cluster().expect("create cluster");
    member
}

#[test]
fn authorization_matches_the_role_table() {
    let listed =
        METHODS.iter().map(|(method, ..)| (*method).to_owned()).filter(|name| !name.starts_with('/'));
    assert_eq!(listed.collect::<BTreeSet<_>>(), methods(), "a new method needs a line in the table");
    let dir = temp_dir();
    let member = single_node(dir.path());
    for (role, api_role) in [
        (Role::Admin, CredentialRole::Admin),
        (Role::Viewer, CredentialRole::Viewer),
        (Role::CsiController, CredentialRole::CsiController),
        (Role::CsiNode, CredentialRole::CsiNode),
        (Role::Console, CredentialRole::Console),
    ] {
        let file = create(&member, &role.to_string(), api_role);
        with_credential(&file, async |channel| {
            for (method, _, roles) in METHODS {
                let path = if method.starts_with('/') {
                    (*method).to_owned()
                } else {
                    format!("/ashlar.v1.{method}")
                };
                let rejection = call(&channel, &path, UNKNOWN_HOST).await.err();
                let is_denied =
                    rejection.as_ref().is_some_and(|status| status.code() == Code::PermissionDenied);
                assert_eq!(is_denied, !roles.contains(&role), "{role} calls {method}: {rejection:?}");
                if role == Role::CsiNode
                    && !["VolumeService/RegisterHost", "HostService/GetHostKeys"].contains(method)
                {
                    let rejection = call(&channel, &path, "").await.expect_err("the request has no host NQN");
                    assert_eq!(
                        Reason::from_status(&rejection),
                        Some(Reason::NotAllowed),
                        "{method}: {rejection}"
                    );
                }
            }
            let unknown = call(&channel, "/ashlar.v1.VolumeService/Forget", UNKNOWN_HOST)
                .await
                .expect_err("no such method");
            assert_eq!(unknown.code(), Code::Unimplemented);
        });
    }
}

#[test]
fn every_method_refuses_a_caller_without_a_registered_certificate() {
    let dir = temp_dir();
    let member = Member::start(dir.path(), "a", "");
    member.init_cluster().expect("create cluster");
    let file = create(&member, "stranger", CredentialRole::Admin);
    let key = rcgen::KeyPair::generate().expect("generate key");
    let certificate = rcgen::CertificateParams::default().self_signed(&key).expect("sign certificate");
    let registered = Credential::read(&file).expect("read credential");
    let forged = Credential { certificate: certificate.pem(), key: key.serialize_pem(), ..registered };
    std::fs::write(&file, serde_json::to_vec(&forged).expect("serialize credential")).expect("write file");
    let token = member.token().expect("create join token");
    let (address, secret) = token.split_once('/').expect("token contains an address");
    let (_, ca_fingerprint) = secret.split_once('.').expect("token contains the CA fingerprint");

    let mut paths = Vec::from_iter(methods().iter().map(|method| format!("/ashlar.v1.{method}")));
    paths.push("/ashlar.control.v1.MemberService/Propose".to_owned());
    with_credential(&file, async |stranger| {
        let transport = connect_to_join(address, ca_fingerprint).await.expect("connect as a joining node");
        let anonymous = Channel::new(transport, RequestHeaders::default());
        for path in &paths {
            let refusal = call(&stranger, path, "").await.expect_err(path);
            assert_eq!(Reason::from_status(&refusal), Some(Reason::BadCredential), "{path}: {refusal}");
            // These two check a join token instead.
            if !path.ends_with("/AddMember") && !path.ends_with("/CheckJoin") {
                let refusal = call(&anonymous, path, "").await.expect_err(path);
                assert_eq!(Reason::from_status(&refusal), Some(Reason::OtherCluster), "{path}: {refusal}");
            }
        }
    });
}

pub(crate) fn create_db(member: &Member, host_nqns: Vec<String>) {
    let request = CreateVolumeRequest {
        display_name: "db".to_owned(),
        size_bytes: 64 << 20,
        spec: Some(VolumeSpec { replica_count: 1, ..VolumeSpec::default() }),
        host_nqns,
        ..CreateVolumeRequest::default()
    };
    let create_volume = || {
        let request = request.clone();
        api(&member.dir, async |channel| VolumeServiceClient::new(channel).create_volume(request).await)
    };
    eventually("the pool is registered", create_volume, Result::is_ok);
}

#[test]
fn host_nqns_are_hidden_from_read_only_roles() {
    let dir = temp_dir();
    let member = single_node(dir.path());
    let [own, other] = [2, 3].map(|last| format!("{}{last}", &UNKNOWN_HOST[..UNKNOWN_HOST.len() - 1]));
    create_db(&member, vec![own.clone(), other]);
    let node = create(&member, "node", CredentialRole::CsiNode);
    with_credential(&node, async |channel| {
        let mut volumes = VolumeServiceClient::new(channel);
        let mut get = async |host: &str| {
            let request = GetVolumeRequest {
                name: "volumes/db".to_owned(),
                host_nqn: host.to_owned(),
                ..Default::default()
            };
            volumes.get_volume(request).await.map(|response| response.into_inner().volume.unwrap_or_default())
        };
        let seen = get(&own).await.expect("get volume as an attached host");
        assert_eq!(seen.host_nqns, std::slice::from_ref(&own), "other hosts' NQNs would allow impersonation");
        assert_eq!(get(UNKNOWN_HOST).await.expect_err("the host has no access").code(), Code::NotFound);
    });
    let viewer = create(&member, "viewer", CredentialRole::Viewer);
    with_credential(&viewer, async |channel| {
        let mut volumes = VolumeServiceClient::new(channel);
        let all = volumes.list_volumes(ListVolumesRequest::default()).await.expect("list volumes");
        let seen = &all.get_ref().volumes[0].host_nqns;
        assert_eq!(seen.len(), 2);
        assert!(!seen.contains(&own), "a viewer could impersonate a host: {seen:?}");
    });
}

#[test]
fn csi_controller_cannot_widen_access() {
    let dir = temp_dir();
    let member = single_node(dir.path());
    create_db(&member, Vec::new());
    let controller = create(&member, "controller", CredentialRole::CsiController);
    with_credential(&controller, async |channel| {
        let mut volumes = VolumeServiceClient::new(channel);
        let mut update = async |path: &str| {
            let volume = Volume {
                name: "volumes/db".to_owned(),
                size_bytes: 128 << 20,
                spec: Some(VolumeSpec { replica_count: 1, ..VolumeSpec::default() }),
                allow_any_host: true,
                ..Volume::default()
            };
            let update_mask = Some(FieldMask { paths: vec![path.to_owned()] });
            volumes
                .update_volume(UpdateVolumeRequest {
                    volume: Some(volume),
                    update_mask,
                    ..Default::default()
                })
                .await
        };
        for path in ["size_bytes", "spec.replica_count", "spec.io_limits.iops"] {
            update(path).await.expect(path);
        }
        for path in ["allow_any_host", "spec.delete_protection", "spec.required_security", "spec"] {
            let rejection = update(path).await.expect_err("the role may not change access or protection");
            assert_eq!(Reason::from_status(&rejection), Some(Reason::NotAllowed), "{path}: {rejection}");
        }
        let volume = CreateVolumeRequest {
            display_name: "copy".to_owned(),
            allow_any_host: true,
            ..Default::default()
        };
        let clone = CloneVolumeRequest {
            source: "volumes/db".to_owned(),
            volume: Some(volume),
            ..Default::default()
        };
        let rejection = volumes.clone_volume(clone).await.expect_err("the source admits no host");
        assert_eq!(Reason::from_status(&rejection), Some(Reason::NotAllowed), "{rejection}");
        let purge = DeleteVolumeRequest { name: "volumes/db".to_owned(), purge: true, ..Default::default() };
        let rejection = volumes.delete_volume(purge).await.expect_err("the role may not skip the trash");
        assert_eq!(Reason::from_status(&rejection), Some(Reason::NotAllowed), "{rejection}");
    });
}

#[test]
fn credential_is_revoked_on_deletion_and_bound_to_its_cluster() {
    let dir = temp_dir();
    let mut member = Member::start(dir.path(), "a", "");
    member.init_cluster().expect("create cluster");
    let admin = create(&member, "boss", CredentialRole::Admin);
    let viewer = create(&member, "guest", CredentialRole::Viewer);
    // Deletion also applies to connections that are already open.
    let gone = with_credential(&viewer, async |channel| {
        let mut nodes = NodeServiceClient::new(channel.clone());
        nodes.list_nodes(ListNodesRequest::default()).await.expect("list nodes as a viewer");
        let request = DeleteCredentialRequest { name: "credentials/guest".to_owned() };
        let mut client = CredentialServiceClient::new(channel.clone());
        client.delete_credential(request.clone()).await.expect_err("a viewer cannot delete credentials");
        delete_as_admin(&admin, request).await;
        nodes.list_nodes(ListNodesRequest::default()).await.expect_err("the credential was deleted")
    });
    assert_eq!(Reason::from_status(&gone), Some(Reason::BadCredential), "{gone}");
    assert_audited(member.daemon.as_mut().expect("daemon is running"));
    // The client rejects a server whose certificate is from a different CA.
    let text = std::fs::read_to_string(&admin).expect("read credential");
    let mut credential: Credential = serde_json::from_str(&text).expect("parse credential");
    let key = rcgen::KeyPair::generate().expect("generate key");
    credential.ca_certificate =
        rcgen::CertificateParams::default().self_signed(&key).expect("sign certificate").pem();
    std::fs::write(&viewer, serde_json::to_vec(&credential).expect("serialize credential"))
        .expect("write file");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("create runtime");
    assert!(runtime.block_on(connect(&viewer, TIMEOUT)).is_err(), "connected despite the wrong CA");
}

/// Checks the audit records of the creation and the two attempts to delete credential `guest`.
fn assert_audited(daemon: &mut Daemon) {
    let records = std::iter::repeat_with(|| daemon.log_line("API call"));
    let records = records.filter(|record| text(record, "method").starts_with("CredentialService/"));
    let summary = |record| ["principal", "request", "outcome"].map(|field| text(&record, field)).join(" ");
    let user = format!("uid:{}", rustix::process::geteuid().as_raw());
    let expected = [
        format!(r#"{user} {{"display_name":"guest","role":"CREDENTIAL_ROLE_VIEWER"}} OK"#),
        "credential:guest {} PERMISSION_DENIED".to_owned(),
        r#"credential:boss {"name":"credentials/guest"} OK"#.to_owned(),
    ];
    assert_eq!(Vec::from_iter(records.skip(1).take(3).map(summary)), expected);
}

async fn delete_as_admin(file: &Path, request: DeleteCredentialRequest) {
    let channel = connect(file, TIMEOUT).await.expect("connect to member");
    CredentialServiceClient::new(channel).delete_credential(request).await.expect("delete credential");
}
