//! Admin-only connections to a controller, and the decoding of its responses.

use std::future::Future;
use std::rc::Rc;

use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_initiator::{Controller, HostConfig};
use ashlar_nvme::{Nqn, Wire};

use crate::connect::{self, ErrorContext, HostArgs};
use crate::data_cores::DataCores;

/// Parses `--subsystem`, accepting `discovery` as an alias for the discovery NQN.
pub(super) fn parse_subsystem(text: &str) -> Outcome<Nqn> {
    if text == "discovery" { Ok(Nqn::discovery()) } else { connect::parse_subsystem(text) }
}

/// Builds a host configuration without I/O queues.
pub(super) fn admin_config(args: &HostArgs) -> Outcome<HostConfig> {
    let mut config = args.connection.config()?;
    config.io_queues = 0;
    Ok(config)
}

/// Connects to a controller, runs `query`, and disconnects.
pub(super) fn with_controller<T, F, Fut>(args: &HostArgs, subsystem: &Nqn, query: F) -> Outcome<T>
where
    T: Send + 'static,
    F: FnOnce(Rc<Controller>) -> Fut + Send + 'static,
    Fut: Future<Output = Outcome<T>> + 'static,
{
    let address = connect::resolve(&args.address)?;
    let config = admin_config(args)?;
    let subsystem = subsystem.clone();
    let cores = DataCores::start(vec![None])?;
    let result = cores.run(move || async move {
        let action = ErrorContext::new(format!("connecting to {subsystem} at {address}"));
        let controller = Controller::connect(address, &subsystem, &config).await;
        let controller = Rc::new(controller.map_err(|error| action.failed(&error))?);
        let result = query(Rc::clone(&controller)).await;
        if let Some(controller) = Rc::into_inner(controller) {
            // The query is complete, so errors during shutdown are ignored.
            let _ = controller.shut_down().await;
        }
        result
    });
    cores.stop();
    result
}

/// Decodes a wire structure received from a target.
pub(super) fn decode_wire<T: Wire>(bytes: &[u8]) -> Outcome<T> {
    <T as Wire>::read_from(bytes)
        .map_err(|error| Failure::new(Exit::Failed, format!("decoding the {}", T::NAME), error))
}
