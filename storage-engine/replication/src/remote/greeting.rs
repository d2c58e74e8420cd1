//! The primary's side of the handshake on a new connection.

use ashlar_io::{Instance, Link, LinkError};

use super::codec;
use super::message::{Hello, HelloResponse, to_bytes};

/// Performs the handshake, and returns the process that has accepted it. Errors name the address of the peer.
pub(super) async fn greet(link: &impl Link, hello: Hello) -> Result<Instance, LinkError> {
    let address = link.peer_address();
    let describe = |cause: &str| match &address {
        Some(address) => format!("{address}: {cause}"),
        None => cause.to_owned(),
    };
    let failed = |error: LinkError| LinkError::Failed(describe(&error.to_string()));
    link.send(&to_bytes(&hello), None).await.map_err(failed)?;
    let mut response = Vec::new();
    link.receive(&mut response).await.map_err(failed)?;
    match codec::decode_exact(&response) {
        Some(HelloResponse::Accepted { instance }) => Ok(instance),
        Some(HelloResponse::Rejected { reason }) => Err(LinkError::Rejected(describe(&reason))),
        None => Err(LinkError::Rejected(describe("invalid handshake response"))),
    }
}

#[cfg(test)]
mod tests {
    use ashlar_io::CoreId;
    use ashlar_sim::network::SimLink;
    use futures_util::FutureExt as _;

    use super::super::message::PROTOCOL;
    use super::super::server::Identity;
    use super::super::tests::identity;
    use super::*;

    type Buffer = <SimLink as Link>::Buffer;

    /// A link on which the peer gives this response.
    struct Responding(Result<HelloResponse, LinkError>);

    impl Link for Responding {
        type Buffer = Buffer;

        async fn send(
            &self,
            _: &[u8],
            _: Option<<Buffer as ashlar_io::Buffer>::Data>,
        ) -> Result<(), LinkError> {
            Ok(())
        }

        async fn receive(&self, header: &mut Vec<u8>) -> Result<Option<Buffer>, LinkError> {
            *header = to_bytes(&self.0.clone()?);
            Ok(None)
        }

        fn peer_address(&self) -> Option<String> {
            Some("10.0.0.2:4421".to_owned())
        }

        fn close(&self) {}
    }

    #[test]
    fn failed_handshake_names_the_address() {
        let Identity { cluster, node, instance } = identity(1);
        let hello = Hello { protocol: PROTOCOL, cluster, node, instance, core: CoreId::FIRST };
        let error =
            |response| greet(&Responding(response), hello).now_or_never().expect("nothing waits").err();
        let rejected = error(Ok(HelloResponse::Rejected { reason: "no".to_owned() }));
        assert_eq!(rejected, Some(LinkError::Rejected("10.0.0.2:4421: no".to_owned())));
        let closed = error(Err(LinkError::Failed("closed".to_owned())));
        assert_eq!(closed, Some(LinkError::Failed("10.0.0.2:4421: closed".to_owned())));
    }
}
