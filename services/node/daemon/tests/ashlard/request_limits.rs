//! Calls every method with requests that are generated from the schema, at and beyond each limit, and holds calls
//! open (CONTROL C76, C77, C80).

use std::collections::HashMap;
use std::time::Duration;

use ashlar_api::roles::{self, Reach};
use ashlar_control::credentials::CredentialRole as Role;
use ashlar_proto::credential::{Channel, RequestHeaders, connect};
use ashlar_proto::reason::Reason;
use ashlar_proto::rpc::BytesCodec;
use ashlar_proto::v1::credential_service_client::CredentialServiceClient;
use ashlar_proto::v1::{CreateCredentialRequest, CredentialRole, DeleteCredentialRequest, GetVolumeRequest};
use futures_util::future::join_all;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use prost::Message as _;
use prost::bytes::Bytes;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MapKey, MessageDescriptor, Value};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::{Code, Request, Status};

use crate::cluster::TIMEOUT;
use crate::credentials::{create_db, register, single_node, with_credential};
use crate::devices::api;
use crate::volumes::temp_dir;

const GET_VOLUME: &str = "/ashlar.v1.VolumeService/GetVolume";

/// A message in which one field is at one of its limits, or beyond it.
struct Probe {
    /// The path of the field.
    field: String,
    is_beyond: bool,
    message: DynamicMessage,
}

fn option(field: &FieldDescriptor, name: &str) -> Option<Value> {
    let options = field.options();
    options.extensions().find(|(option, _)| option.name() == name).map(|(_, value)| value.clone())
}

/// Returns a value of `field` that has `items` items, if it is a collection, and texts of `bytes` bytes.
fn filled(field: &FieldDescriptor, items: usize, bytes: usize) -> Value {
    let text = |number: usize| number.to_string() + &"x".repeat(bytes - 1);
    let texts = (0..items).map(|number| Value::String(text(number)));
    match field.kind() {
        _ if field.is_map() => {
            Value::Map(HashMap::from_iter((0..items).map(|number| MapKey::String(text(number))).zip(texts)))
        }
        Kind::String if field.is_list() => Value::List(texts.collect()),
        kind if field.is_list() => Value::List(vec![Value::default_value(&kind); items]),
        Kind::Bytes => Value::Bytes(vec![0; bytes].into()),
        Kind::Message(mask) => {
            let mut mask = DynamicMessage::new(mask);
            mask.set_field_by_name("paths", Value::List(texts.collect()));
            Value::Message(mask)
        }
        _ => Value::String(text(0)),
    }
}

/// Returns a message with `value` in `field`. It names a volume that exists, so that handlers get to the value.
fn with_field(field: &FieldDescriptor, value: Value) -> DynamicMessage {
    let mut message = DynamicMessage::new(field.parent_message().clone());
    let _ = message.try_set_field_by_name("name", Value::String("volumes/db".to_owned()));
    message.set_field(field, value);
    message
}

/// Returns two probes for each limit in a message, including those of the messages that it contains.
fn probes(message: &MessageDescriptor) -> Vec<Probe> {
    let mut all = Vec::new();
    for field in message.fields().filter(|field| option(field, "output_only").is_none()) {
        let limit = |name| Some(option(&field, name)?.as_u32()? as usize);
        for is_beyond in [false, true] {
            let excess = usize::from(is_beyond);
            let long = limit("max_bytes").map(|bytes| filled(&field, 1, bytes + excess));
            let many = limit("max_items").map(|items| filled(&field, items + excess, 1));
            for value in long.into_iter().chain(many) {
                all.push(Probe {
                    field: field.name().to_owned(),
                    is_beyond,
                    message: with_field(&field, value),
                });
            }
        }
        let Kind::Message(inner) = field.kind() else { continue };
        for probe in probes(&inner) {
            let value = Value::Message(probe.message);
            let value = if field.is_list() { Value::List(vec![value]) } else { value };
            let path = format!("{}.{}", field.name(), probe.field);
            all.push(Probe { field: path, is_beyond: probe.is_beyond, message: with_field(&field, value) });
        }
    }
    all
}

/// Returns the probes of all methods, with the path of each.
fn all_probes() -> Vec<(String, Probe)> {
    let services = ashlar_proto::descriptor_pool().expect("decode descriptors").services();
    let mut all = Vec::new();
    for service in services.filter(|service| service.package_name() == "ashlar.v1") {
        for method in service.methods() {
            let path = format!("/{}/{}", service.full_name(), method.name());
            all.extend(probes(&method.input()).into_iter().map(|probe| (path.clone(), probe)));
        }
    }
    all
}

/// Sends `messages`, and waits for the first response.
async fn call(
    channel: &Channel,
    path: &str,
    messages: impl stream::Stream<Item = Bytes> + Send + 'static,
) -> Result<(), Status> {
    let mut client = Grpc::new(channel.clone());
    client.ready().await.expect("channel is ready");
    let path = path.parse().expect("valid method path");
    let mut responses = client.streaming(Request::new(messages), path, BytesCodec).await?.into_inner();
    responses.message().await.map(drop)
}

async fn get_db(channel: &Channel) -> Result<(), Status> {
    let request = GetVolumeRequest { name: "volumes/db".to_owned(), ..Default::default() };
    call(channel, GET_VOLUME, stream::iter([request.encode_to_vec().into()])).await
}

/// Checks that a probe is refused for its size if, and only if, it is beyond the limit.
async fn check(channel: &Channel, path: &str, probe: &Probe) {
    let result = call(channel, path, stream::iter([probe.message.encode_to_vec().into()])).await;
    let status = result.err().unwrap_or_else(|| Status::ok(""));
    let context = format!("{path}, {}: {status}", probe.field);
    assert!(![Code::Internal, Code::Unknown, Code::OutOfRange].contains(&status.code()), "{context}");
    let is_refused = Reason::from_status(&status) == Some(Reason::InvalidField)
        && status.message().starts_with(&format!("invalid {}", probe.field))
        && status.message().contains("can have at most");
    assert_eq!(is_refused, probe.is_beyond, "{context}");
}

fn credential(name: &str, role: CredentialRole, project: &str) -> CreateCredentialRequest {
    let mut request = CreateCredentialRequest {
        display_name: name.to_owned(),
        project: project.to_owned(),
        ..Default::default()
    };
    request.set_role(role);
    if role == CredentialRole::Host {
        request.host_nqn = "nqn.2026-01.test:host".to_owned();
        request.volumes = vec!["volumes/db".to_owned()];
    }
    request
}

#[test]
fn every_limit_holds_for_every_caller() {
    let dir = temp_dir();
    let member = single_node(dir.path());
    create_db(&member, Vec::new());
    let probes = all_probes();
    for (role, api_role, project) in [
        (Role::Admin, CredentialRole::Admin, ""),
        (Role::Admin, CredentialRole::Admin, "default"),
        (Role::Viewer, CredentialRole::Viewer, ""),
        (Role::CsiController, CredentialRole::CsiController, "default"),
        (Role::CsiNode, CredentialRole::CsiNode, "default"),
        (Role::Host, CredentialRole::Host, ""),
        (Role::Console, CredentialRole::Console, ""),
    ] {
        let file = register(&member, credential(&format!("{role}{project}"), api_role, project));
        with_credential(&file, async |channel| {
            for (path, probe) in &probes {
                let (_, reach, roles) = roles::lookup(path).expect("method has roles");
                if roles.contains(&role) && (project.is_empty() || reach == Reach::Project) {
                    check(&channel, path, probe).await;
                }
            }
        });
    }
    let on_socket = api(&member.dir, async |transport| {
        let channel = Channel::new(transport, RequestHeaders::default());
        for (path, probe) in &probes {
            check(&channel, path, probe).await;
        }
        get_db(&channel).await
    });
    on_socket.expect("the node still responds");
}

#[test]
fn stalled_calls_hold_up_only_their_own_credential() {
    /// As many as one connection can run, and more than one credential can.
    const STALLED_CALLS: usize = 16;
    /// A call that takes this long is assumed to wait for a slot.
    const PATIENCE: Duration = Duration::from_secs(1);

    let dir = temp_dir();
    let member = single_node(dir.path());
    create_db(&member, Vec::new());
    let flooder = register(&member, credential("flooder", CredentialRole::Admin, "default"));
    let other = register(&member, credential("other", CredentialRole::Admin, "default"));
    with_credential(&other, async |other| {
        let first = connect(&flooder, TIMEOUT).await.expect("connect to member");
        let second = connect(&flooder, TIMEOUT).await.expect("connect to member");
        let stall = |_| call(&first, "/ashlar.v1.VolumeService/UpdateVolume", stream::pending());
        let work = async {
            while timeout(PATIENCE, get_db(&second)).await.is_ok() {}
            get_db(&other).await
        };
        tokio::select! {
            results = join_all((0..STALLED_CALLS).map(stall)) => panic!("the stalled calls have ended: {results:?}"),
            result = timeout(TIMEOUT, work) => result.expect("use up the share").expect("get volume"),
        }
        timeout(TIMEOUT, get_db(&second))
            .await
            .expect("canceled calls free their slots")
            .expect("get volume");
    });
}

async fn delete_tenant(admin: &Channel) {
    let request = DeleteCredentialRequest { name: "credentials/tenant".to_owned() };
    CredentialServiceClient::new(admin.clone()).delete_credential(request).await.expect("delete credential");
}

#[test]
fn call_that_was_held_open_ends_with_its_credential() {
    let dir = temp_dir();
    let member = single_node(dir.path());
    create_db(&member, Vec::new());
    let tenant = register(&member, credential("tenant", CredentialRole::Admin, "default"));
    let admin = register(&member, credential("admin", CredentialRole::Admin, ""));
    with_credential(&admin, async |admin| {
        let tenant = connect(&tenant, TIMEOUT).await.expect("connect to member");
        let request = GetVolumeRequest { name: "volumes/db".to_owned(), ..Default::default() };
        let message = Bytes::from(request.encode_to_vec());
        let deletion = async {
            // The held calls were sent first on this connection, and have been authorized by now.
            get_db(&tenant).await.expect("get volume");
            delete_tenant(&admin).await;
            // The Raft thread publishes a revision before it serves the next request.
            get_db(&admin).await.expect("get volume");
        };
        let (deleted, is_deleted) = watch::channel(false);
        let after_deletion = || {
            let mut is_deleted = is_deleted.clone();
            stream::once(async move { is_deleted.changed().await.ok() }).filter_map(async |_| None)
        };
        let late_message = after_deletion().chain(stream::iter([message.clone()]));
        let late_end = stream::iter([message]).chain(after_deletion());
        let (late_message, late_end, idle, ()) = tokio::join!(
            call(&tenant, GET_VOLUME, late_message),
            call(&tenant, GET_VOLUME, late_end),
            call(&tenant, GET_VOLUME, stream::pending()),
            deletion.map(|()| deleted.send(true).expect("the calls wait")),
        );
        for result in [late_message, late_end, idle] {
            let refusal = result.expect_err("the credential is deleted");
            assert_eq!(Reason::from_status(&refusal), Some(Reason::BadCredential), "{refusal}");
        }
    });
}

#[test]
fn idle_connections_end_with_their_credential() {
    /// Many more than the descriptors that a node opens and closes by itself.
    const CONNECTIONS: usize = 60;
    const POLL_INTERVAL: Duration = Duration::from_millis(100);

    let dir = temp_dir();
    let member = single_node(dir.path());
    create_db(&member, Vec::new());
    let tenant = register(&member, credential("tenant", CredentialRole::Admin, "default"));
    let admin = register(&member, credential("admin", CredentialRole::Admin, ""));
    let daemon = member.daemon.as_ref().expect("daemon is running");
    with_credential(&admin, async |admin| {
        let mut connections = Vec::new();
        for _ in 0..CONNECTIONS {
            let channel = connect(&tenant, TIMEOUT).await.expect("connect to member");
            get_db(&channel).await.expect("get volume");
            connections.push(channel);
        }
        let before = daemon.descriptors();
        delete_tenant(&admin).await;
        let closed = async {
            while daemon.descriptors() > before - CONNECTIONS / 2 {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        timeout(TIMEOUT, closed).await.expect("the node closes the connections");
        get_db(&admin).await.expect("other connections stay open");
    });
}
