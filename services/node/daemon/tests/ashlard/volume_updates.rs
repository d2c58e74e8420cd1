//! Updates of one volume that run at the same time.

use std::collections::HashMap;

use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{UpdateVolumeRequest, Volume, VolumeSpec};
use futures_util::future::try_join_all;
use prost_types::FieldMask;
use tonic::Status;
use tonic::transport::Channel;

use crate::devices::api;
use crate::replication::volume;
use crate::single_node::SingleNode;

async fn set_label(channel: Channel, key: &str, value: &str) -> Result<(), Status> {
    let spec = VolumeSpec { labels: [(key.to_owned(), value.to_owned())].into(), ..VolumeSpec::default() };
    let volume = Volume { name: "volumes/db".to_owned(), spec: Some(spec), ..Volume::default() };
    let mask = FieldMask { paths: vec![format!("spec.labels.{key}")] };
    let request = UpdateVolumeRequest { volume: Some(volume), update_mask: Some(mask), ..Default::default() };
    VolumeServiceClient::new(channel).update_volume(request).await.map(drop)
}

#[test]
fn concurrent_updates_keep_all_labels() {
    let node = SingleNode::in_memory(4096);
    let labels: HashMap<_, _> = (0..8).map(|number| (format!("key{number}"), "value".to_owned())).collect();
    let updated = api(&node.member.dir, async |channel| {
        try_join_all(labels.iter().map(|(key, value)| set_label(channel.clone(), key, value))).await
    });
    updated.expect("set labels");
    assert_eq!(volume(&node.member).expect("get volume").spec().labels, labels);
}
