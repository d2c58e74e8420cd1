//! Watching long-running operations.

use ashlar_proto::rpc::Streaming;
use ashlar_proto::v1::node_service_client::NodeServiceClient;
use ashlar_proto::v1::operation_service_client::OperationServiceClient;
use ashlar_proto::v1::{
    DrainNodeRequest, Operation, OperationType, WatchOperationsRequest, WatchOperationsResponse,
};
use tonic::Status;

use crate::cluster::TIMEOUT;
use crate::devices::api;
use crate::replication::{cluster, create, eventually, is_healthy, volume};
use crate::volumes::temp_dir;

/// Reads the stream until the operations satisfy `predicate`.
async fn wait_for(
    responses: &mut Streaming<WatchOperationsResponse>,
    description: &str,
    predicate: impl Fn(&[Operation]) -> bool,
) -> Result<(), Status> {
    let watched = async {
        loop {
            let operations = responses.message().await?.expect("stream stays open").operations;
            if predicate(&operations) {
                return Ok(());
            }
        }
    };
    tokio::time::timeout(2 * TIMEOUT, watched).await.unwrap_or_else(|_| panic!("{description}"))
}

#[test]
fn watch_reports_the_start_and_end_of_a_drain() {
    let dir = temp_dir();
    let members = cluster(dir.path(), "");
    create(&members[0], 2).expect("create volume");
    eventually("all replicas are in sync", || volume(&members[0]), is_healthy);
    let replicas = volume(&members[0]).expect("get volume").replicas;
    let (node, _) = replicas[0].pool.split_once('/').expect("NODE/POOL");
    let watched = api(&members[0].dir, async |channel| {
        let mut operations = OperationServiceClient::new(channel.clone());
        let mut responses = operations.watch_operations(WatchOperationsRequest {}).await?.into_inner();
        wait_for(&mut responses, "no operation is running", <[_]>::is_empty).await?;
        let request = DrainNodeRequest { force: false, name: format!("nodes/{node}") };
        NodeServiceClient::new(channel).drain_node(request).await?;
        let is_drained =
            |operation: &Operation| operation.r#type() == OperationType::DrainNode && operation.node == node;
        wait_for(&mut responses, "the node is being drained", |all| all.iter().any(is_drained)).await?;
        wait_for(&mut responses, "the drain has finished", <[_]>::is_empty).await
    });
    watched.expect("watch operations");
}
