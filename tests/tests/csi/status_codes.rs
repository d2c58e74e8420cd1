//! Checks every cell of the status code table in `docs/reference/csi.md`.

use std::os::unix::net::UnixListener;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use ashlar_csi::v1::{
    CapacityRange, ControllerExpandVolumeRequest, ControllerGetVolumeRequest, ControllerModifyVolumeRequest,
    CreateSnapshotRequest, DeleteVolumeRequest, ValidateVolumeCapabilitiesRequest,
};
use ashlar_tests::cluster::Cluster;
use tonic::{Code, Status};
use uuid::Uuid;

use crate::csi::api;
use crate::csi::fixture::{Plugin, create_request, mounted, publish_request, unpublish_request};
use crate::csi::worker::settle;

const TEXT: &str = include_str!("../../../docs/reference/csi.md");

/// An ID that no volume has. The test creates a volume with this name, which must not be matched as an ID.
const UNKNOWN: &str = "6f1dd3a1-6ba2-4b8a-9f5f-3c1c0a4b2a11";

/// Parses the table into methods and their expected code in each situation.
fn rows() -> Vec<(&'static str, Vec<&'static str>)> {
    let lines = TEXT.lines().skip_while(|line| !line.starts_with("| method |"));
    let cells = |line: &'static str| line.trim_matches('|').split('|').map(str::trim);
    let rows = lines.skip(2).take_while(|line| line.starts_with('|')).map(cells);
    rows.map(|mut cells| (cells.next().expect("row has a method"), cells.collect())).collect()
}

/// Returns a code's name in the gRPC specification.
fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Aborted => "ABORTED",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::NotFound => "NOT_FOUND",
        Code::OutOfRange => "OUT_OF_RANGE",
        _ => "something else",
    }
}

/// Calls `method` for a volume and the CSI node `here`, requesting `size` bytes where a size applies.
fn call(plugin: &Plugin, method: &str, name: &str, volume: &str, size: i64) -> Code {
    let volume_id = volume.to_owned();
    let capacity_range = Some(CapacityRange { required_bytes: size, limit_bytes: size });
    plugin.code(async |mut client| {
        // Only the code counts.
        let done = |response: Result<_, _>| response.map(|()| tonic::Response::new(()));
        done(match method {
            "CreateVolume" => {
                let mut request = create_request(name);
                request.capacity_range = capacity_range;
                client.create_volume(request).await.map(drop)
            }
            "CreateSnapshot" => {
                let name = format!("snapshot-of-{volume}");
                let request =
                    CreateSnapshotRequest { name, source_volume_id: volume_id, ..Default::default() };
                client.create_snapshot(request).await.map(drop)
            }
            "DeleteVolume" => client.delete_volume(DeleteVolumeRequest { volume_id }).await.map(drop),
            "ControllerPublishVolume" => {
                client.controller_publish_volume(publish_request(volume, "here", mounted())).await.map(drop)
            }
            "ControllerUnpublishVolume" => {
                client.controller_unpublish_volume(unpublish_request(volume, "here")).await.map(drop)
            }
            "ControllerExpandVolume" => {
                let request =
                    ControllerExpandVolumeRequest { volume_id, capacity_range, volume_capability: None };
                client.controller_expand_volume(request).await.map(drop)
            }
            "ControllerModifyVolume" => {
                let mutable_parameters = [("iopsLimit".to_owned(), "100".to_owned())].into();
                let request = ControllerModifyVolumeRequest { volume_id, mutable_parameters };
                client.controller_modify_volume(request).await.map(drop)
            }
            "ControllerGetVolume" => {
                client.controller_get_volume(ControllerGetVolumeRequest { volume_id }).await.map(drop)
            }
            "ValidateVolumeCapabilities" => {
                // This call has no size, so a different replica count stands for a different request.
                let replicas = if size == SIZE { "1" } else { "3" };
                let request = ValidateVolumeCapabilitiesRequest {
                    volume_id,
                    volume_capabilities: vec![mounted()],
                    parameters: [("replicas".to_owned(), replicas.to_owned())].into(),
                    ..ValidateVolumeCapabilitiesRequest::default()
                };
                client.validate_volume_capabilities(request).await.map(drop)
            }
            other => panic!("{other} has a row and no test"),
        })
    })
}

/// Like [`call`], but retries transient errors, such as an interrupted snapshot.
fn final_code(plugin: &Plugin, method: &str, name: &str, volume: &str, size: i64) -> Code {
    let result = settle(|| match call(plugin, method, name, volume, size) {
        Code::Ok => Ok(()),
        code => Err(Status::new(code, method)),
    });
    result.err().unwrap_or(Code::Ok)
}

const SIZE: i64 = 16 << 20;

#[test]
fn status_codes_match_the_documented_table() {
    let cluster = Cluster::start(1);
    let plugin = Plugin::start(&api(&cluster));
    let rows = rows();
    assert_eq!(rows.len(), 9);
    plugin.register(&["here", "there"]);
    plugin.create(UNKNOWN);
    for (number, (method, codes)) in rows.into_iter().enumerate() {
        let [repeated, other, unknown, in_use, _] = codes[..] else { panic!("{method}: {codes:?}") };
        let check = |situation: &str, expected: &str, response: &dyn Fn() -> Code| {
            if expected != "-" {
                assert_eq!(code_name(response()), expected, "{method}, {situation}");
            }
        };
        let named = |situation: &str| format!("pvc-{number}-{situation}");
        check("repeated", repeated, &|| {
            let volume = plugin.create(&named("repeated"));
            assert_eq!(final_code(&plugin, method, &named("repeated"), &volume, SIZE), Code::Ok, "{method}");
            final_code(&plugin, method, &named("repeated"), &volume, SIZE)
        });
        check("other", other, &|| {
            let volume = plugin.create(&named("other"));
            final_code(&plugin, method, &named("other"), &volume, SIZE / 2)
        });
        check("unknown", unknown, &|| final_code(&plugin, method, "", UNKNOWN, SIZE));
        check("in use", in_use, &|| {
            let volume = plugin.create(&named("used"));
            let request = publish_request(&volume, "there", mounted());
            let published = plugin.code(async |mut client| client.controller_publish_volume(request).await);
            assert_eq!(published, Code::Ok);
            final_code(&plugin, method, &named("used"), &volume, SIZE)
        });
    }
}

/// Uses an API socket that never responds, so that calls stay in progress.
#[test]
fn concurrent_calls_for_one_volume_are_aborted() {
    let directory = tempfile::tempdir().expect("create temp directory");
    let unresponsive = directory.path().join("api.sock");
    let _listener = UnixListener::bind(&unresponsive).expect("bind socket");
    let plugin = Plugin::start(&unresponsive);
    let exclusive: Vec<_> = rows().into_iter().filter(|(_, codes)| codes[4] == "ABORTED").collect();
    assert_eq!(exclusive.len(), 7);
    let (sender, receiver) = mpsc::channel();
    thread::scope(|scope| {
        for (method, _) in &exclusive {
            for _ in 0..2 {
                let sender = sender.clone();
                let plugin = &plugin;
                let id = Uuid::new_v5(&Uuid::NAMESPACE_OID, method.as_bytes()).to_string();
                scope.spawn(move || {
                    let code = call(plugin, method, method, &id, SIZE);
                    // Only the first response of each pair is received.
                    let _ = sender.send((*method, code));
                });
            }
        }
        // In each pair, one call is aborted immediately and the other blocks.
        let mut refused: Vec<&str> = Vec::new();
        for _ in &exclusive {
            let (method, code) = receiver.recv_timeout(Duration::from_secs(60)).expect("receive response");
            assert_eq!(code, Code::Aborted, "{method}");
            refused.push(method);
        }
        refused.sort_unstable();
        refused.dedup();
        assert_eq!(refused.len(), exclusive.len());
        plugin.crash();
    });
}
