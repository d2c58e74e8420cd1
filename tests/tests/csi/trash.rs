//! The trash and delete protection, as Kubernetes and an administrator meet them (CONTROL C62, C64).

use ashlar_csi::v1::{CapacityRange, DeleteVolumeRequest, GetCapacityRequest};
use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::wait_until;
use tonic::Code;

use crate::csi::fixture::{Plugin, create_request, read_block, write_block};

#[test]
fn deleted_claim_can_be_undeleted_even_if_another_needs_its_space() {
    let cluster = Cluster::start(1);
    let plugin = Plugin::with_credential(&cluster);
    let capacity = || {
        let request = GetCapacityRequest { parameters: create_request("").parameters, ..Default::default() };
        let response = plugin.call(async |mut client| client.get_capacity(request).await);
        response.expect("get capacity").available_capacity
    };
    let mut claim = create_request("pvc-1");
    for (key, value) in [("name", "data"), ("namespace", "shop")] {
        claim.parameters.insert(format!("csi.storage.k8s.io/pvc/{key}"), value.to_owned());
    }
    let volume = plugin.volume(&claim).volume_id;
    write_block(&cluster, &volume, 0, b'a');

    cluster.run(&["volume", "set", "pvc-1", "--protect"]);
    let error = cluster.expect_failure(&["volume", "delete", "pvc-1", "--yes", "--force", "--purge"], 5);
    assert!(error.contains("--unprotect"), "{error}");
    plugin.unpublish(&volume, "");
    let request = DeleteVolumeRequest { volume_id: volume.clone() };
    assert_eq!(plugin.code(async |mut client| client.delete_volume(request).await), Code::FailedPrecondition);
    cluster.run(&["volume", "set", "pvc-1", "--unprotect"]);

    // Kubernetes may repeat the call, which must not purge the volume.
    plugin.delete(&volume);
    plugin.delete(&volume);
    assert!(cluster.run(&["trash", "list"]).contains("shop/data"));
    let manifests = cluster.run(&["volume", "undelete", "pvc-1", "--name", "rescued"]);
    assert!(manifests.contains("PersistentVolumeClaim") && manifests.contains(&volume), "{manifests}");
    assert_eq!(read_block(&cluster, &volume), [b'a'; 4096]);

    let capacity_in_use = capacity();
    plugin.delete(&volume);
    wait_until("the reservation has ended", || capacity() > capacity_in_use);
    let create = |required_bytes| {
        let mut request = create_request("pvc-2");
        request.capacity_range = Some(CapacityRange { required_bytes, limit_bytes: 0 });
        plugin.code(async |mut client| client.create_volume(request).await)
    };
    let too_large = (capacity() + (4 << 20)).to_string();
    let error =
        cluster.expect_failure(&["volume", "create", "new", "--replicas", "1", "--size", &too_large], 5);
    assert!(error.contains("`ashlar trash purge` for kubernetes/rescued~"), "{error}");
    assert_eq!(create(capacity()), Code::Ok);
    assert!(cluster.expect_failure(&["trash", "set", "--retention", "0"], 2).contains("--yes"));
    assert!(cluster.run(&["volume", "undelete", "rescued"]).contains("the volume is thin now"));
    assert_eq!(read_block(&cluster, &volume), [b'a'; 4096]);
}
