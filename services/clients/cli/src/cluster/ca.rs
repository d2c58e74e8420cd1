//! `ashlar cluster rotate-ca`: online rotation of the cluster CA.

use ashlar_client::exit::Outcome;
use ashlar_client::output;
use ashlar_proto::ROTATE_CA_OPERATION;
use ashlar_proto::readiness::Readiness;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::operation_service_client::OperationServiceClient;
use ashlar_proto::v1::{GetOperationRequest, Operation, RotateCaRequest};
use tonic::Code;

use crate::wait::WaitArgs;

/// Runs `ashlar cluster rotate-ca`. The rotation continues if the command is interrupted or times out.
pub(super) fn rotate(args: &WaitArgs) -> Outcome {
    let waiter = args.start();
    let response = waiter.call("rotating the CA", async |channel| {
        ClusterServiceClient::new(channel).rotate_ca(RotateCaRequest {}).await
    })?;
    waiter.poll("waiting for the CA rotation", async |channel| {
        let request = GetOperationRequest { name: ROTATE_CA_OPERATION.to_owned() };
        match OperationServiceClient::new(channel).get_operation(request).await {
            Ok(response) => {
                let Operation { message, blocked_reason, .. } =
                    response.into_inner().operation.unwrap_or_default();
                Ok(Readiness::Pending(if blocked_reason.is_empty() { message } else { blocked_reason }))
            }
            Err(status) if status.code() == Code::NotFound => Ok(Readiness::Ready(())),
            Err(status) => Err(status),
        }
    })?;
    let summary = format!(
        "CA {} is retired; clients trust it until you run `ashlar credential refresh` for them",
        response.get_ref().previous_generation
    );
    output::print_updated(response.get_ref(), &summary)
}
