//! The forms that give hosts access to a volume, and take it away.

use std::fs;
use std::path::Path;

use ashlar_proto::credential::connect;
use ashlar_proto::v1::AttachVolumeRequest;
use ashlar_proto::v1::attachment_service_client::AttachmentServiceClient;
use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::TIMEOUT;
use ashlar_tests::console::Console;
use tonic::Code;

use super::fixture::{assert_hidden, button, create_volume, post, refusal, run, run_shown};

const NQN: &str = "nqn.2014-08.org.example:web1";

/// Makes the call of `ashlar volume attach`, which needs no NVMe driver.
fn attach(credential: &Path, volume: &str) -> Result<(), Code> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("create runtime");
    runtime.block_on(async {
        let channel = connect(credential, TIMEOUT).await.expect("connect");
        let request = AttachVolumeRequest {
            name: format!("volumes/{volume}"),
            host_nqn: NQN.to_owned(),
            ..AttachVolumeRequest::default()
        };
        AttachmentServiceClient::new(channel)
            .attach_volume(request)
            .await
            .map(drop)
            .map_err(|status| status.code())
    })
}

#[test]
fn credential_is_downloaded_once_extended_and_restricted() {
    let cluster = Cluster::start(1);
    run(&cluster, "project create shop");
    let db = create_volume(&cluster, "db", "--replicas 1");
    let logs = create_volume(&cluster, "shop/logs", "--replicas 1");
    let console = Console::local(&cluster.nodes[0]);
    let user = console.log_in(&console.link());
    let db_page = format!("/volumes/{db}");
    let form = button(&user, &db_page, "add-host");
    refusal(&console, &user, &form, &[("name", "web1"), ("nqn", "web1")], 409);

    let inputs = [("name", "web1"), ("nqn", NQN)];
    let fields = user.fill(&form, &inputs);
    let [steps, repeated] = [(); 2].map(|()| {
        let reply = post(&console, &user, &form, &fields);
        reply.header("location").split('?').next().expect("has a path").to_owned()
    });
    assert_eq!(steps, repeated, "a double click leads to the same file");
    let page = user.get(&steps).body;
    assert!(page.contains("ashlar volume attach db --mount /data --mkfs --api web1.json"), "{page}");
    let download = || post(&console, &user, &steps, &user.fill(&steps, &[]));
    let file = download();
    assert_eq!(file.header("content-disposition"), "attachment; filename=\"web1.json\"");
    assert_eq!(file.header("cache-control"), "no-store");
    assert_eq!(download().status, 303);
    assert!(user.get(&steps).body.contains("has been downloaded"));
    assert!(refusal(&console, &user, &form, &inputs, 422).contains("already exists"));
    assert_hidden(&cluster, &console, &user, vec![page], &["PRIVATE KEY"]);

    let path = cluster.nodes[0].directory().join("downloaded.json");
    fs::write(&path, file.body).expect("write file");
    assert_eq!(attach(&path, "db"), Ok(()));
    assert_eq!(attach(&path, "shop/logs"), Err(Code::PermissionDenied));
    let known = format!("/actions/allow-host?volume={logs}");
    refusal(&console, &user, &known, &[], 422);
    assert!(user.submit(&known, &[("host", "web1")]).body.contains("May attach"));
    assert_eq!(attach(&path, "shop/logs"), Ok(()));

    user.wait_for(&db_page, ">Attached<");
    user.submit(&button(&user, &db_page, "revoke-host"), &[("confirm", "default/db")]);
    assert_eq!(attach(&path, "db"), Err(Code::PermissionDenied));
    assert!(!run(&cluster, "volume show db").contains("web1"));
    assert!(run(&cluster, "volume show shop/logs").contains("web1"));

    run_shown(&cluster, &user, &format!("revoke-host?volume={logs}&host=web1"), "&& ashlar credential set");
    assert_eq!(attach(&path, "shop/logs"), Err(Code::PermissionDenied));
    run_shown(&cluster, &user, &format!("allow-host?volume={db}&host=web1"), "--add-volume");
    assert_eq!(attach(&path, "db"), Ok(()));
    run_shown(&cluster, &user, &format!("add-host?volume={logs}&name=web2&nqn={NQN}2"), "web2.json");
}

#[test]
fn host_is_granted_and_revoked_by_its_nqn() {
    let cluster = Cluster::start(1);
    let db = create_volume(&cluster, "db", "--replicas 1");
    let console = Console::local(&cluster.nodes[0]);
    let user = console.log_in(&console.link());
    let page = format!("/volumes/{db}");
    let form = button(&user, &button(&user, &page, "add-host"), "grant-host");
    refusal(&console, &user, &form, &[("nqn", " ")], 422);

    let granted = user.submit(&form, &[("nqn", &format!("{NQN}\n")), ("mode", "read-only")]).body;
    assert!(granted.contains("Granted by NQN, read-only"), "{granted}");
    assert_eq!(cluster.volume("db")["read_only_host_nqns"][0], NQN);
    assert!(user.get(&form).body.contains("These hosts have access already"));
    let revoke = button(&user, &page, "revoke-host");
    run_shown(&cluster, &user, &format!("grant-host?volume={db}&nqn={NQN}2"), "volume grant db");
    user.submit(&revoke, &[("confirm", "db")]);
    assert_eq!(cluster.volume("db")["host_nqns"], serde_json::json!([format!("{NQN}2")]));
    assert_eq!(user.get(&revoke).status, 404);
}
