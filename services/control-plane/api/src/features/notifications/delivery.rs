//! Sends what the [`Outbox`] of each receiver asks for. Runs on the transfer thread of every node.

use std::collections::BTreeSet;
use std::time::Duration;

use ashlar_cipher::Purpose;
use ashlar_control::Command;
use ashlar_control::health::{IncidentNotice, Observation};
use ashlar_control::notifications::{Channel, Outbox, ReceiverSecret, ReceiverSettings, Situation, Step};
use ashlar_control::state::State;
use ashlar_transfer::{Letter, MailRoute, Notification, Route, Supervisor};
use ashlar_workflows::Client;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};

use super::wording::{Message, unverified_server_letter};
use crate::context::Api;

/// Time between two looks at the cluster. The loss of a leader changes no revision that could be awaited.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Serves all receivers for as long as it is polled. One that hangs does not delay the others.
pub(crate) async fn run(client: &impl Client, api: &Api, supervisor: &Supervisor) {
    let mut served = BTreeSet::new();
    let mut tasks = FuturesUnordered::new();
    loop {
        let list_new = async {
            sleep(POLL_INTERVAL).await;
            api.plane.read_local(|state| Vec::from_iter(state.receivers.keys().cloned())).await
        };
        tokio::select! {
            Some(name) = tasks.next() => {
                served.remove(&name);
            }
            names = list_new => {
                for name in names.unwrap_or_default() {
                    if served.insert(name.clone()) {
                        tasks.push(serve(client, api, supervisor, name));
                    }
                }
            }
        }
    }
}

/// Serves one receiver until it is removed, and returns its name.
async fn serve(client: &impl Client, api: &Api, supervisor: &Supervisor, name: String) -> String {
    let started = Instant::now();
    let mut outbox = Outbox::new(api.agent.local().node, name.clone());
    let mut observer = Observer::default();
    while !api.plane.is_unjoined() {
        sleep(POLL_INTERVAL).await;
        let Some((observation, outage)) = observer.observe(api).await else { continue };
        let Observation { state, live_nodes, .. } = &observation;
        let Some(receiver) = state.receivers.get(&name) else { break };
        let now_ms = client.now_ms();
        let situation =
            Situation { state, live_nodes, outage: outage.as_ref(), now_ms, elapsed: started.elapsed() };
        match outbox.next_step(situation) {
            Some(Step::Send(batch)) => {
                let substitute = (!receiver.requires_verification).then(unverified_server_letter);
                let result =
                    send(api, supervisor, state, &receiver.settings, &batch.notices, substitute).await;
                let incidents = Vec::from_iter(batch.notices.iter().map(|notice| notice.id.0));
                match &result {
                    Ok(()) => tracing::info!(receiver = name, ?incidents, "sent notification"),
                    Err(error) => {
                        tracing::warn!(receiver = name, ?incidents, error, "failed to send notification")
                    }
                }
                outbox.finish_send(batch, result, started.elapsed());
            }
            Some(Step::Record(command)) => match client.propose(Command::Notification(command)).await {
                Ok(_) => outbox.finish_record(),
                Err(status) => tracing::debug!(receiver = name, %status, "failed to record notification"),
            },
            None => {}
        }
    }
    name
}

/// Observes the cluster, and keeps what a single node needs to report the failure of its own control plane.
#[derive(Default)]
struct Observer {
    last_of_single_node: Option<Observation>,
}

impl Observer {
    /// Returns what this node knows, and its outage if it has no leader.
    async fn observe(&mut self, api: &Api) -> Option<(Observation, Option<IncidentNotice>)> {
        match api.plane.observe().await {
            Ok(observation) => {
                self.last_of_single_node = observation.state.is_single_node().then(|| observation.clone());
                let outage = observation.outage();
                Some((observation, outage))
            }
            // In a larger cluster, the other nodes report this one.
            Err(failure) => {
                let observation = self.last_of_single_node.clone()?.without_leader();
                let outage = IncidentNotice {
                    kind: failure.kind.name().to_owned(),
                    summary: "the control plane has stopped".to_owned(),
                    cause: failure.cause,
                    remedy: failure.remedy,
                    ..observation.outage()?
                };
                Some((observation, Some(outage)))
            }
        }
    }
}

fn reveal(api: &Api, secret: &ReceiverSecret) -> Result<String, String> {
    match secret {
        ReceiverSecret::Plain(secret) => Ok(secret.0.clone()),
        ReceiverSecret::Wrapped(wrapped) => match api.agent.keyring().unwrap(wrapped, Purpose::Receiver) {
            Ok(plain) => Ok(String::from_utf8_lossy(&plain).into_owned()),
            Err(error) => {
                Err(format!("failed to decrypt its password or URL: {error}; see `ashlar key list`"))
            }
        },
        ReceiverSecret::Lost => Err(ReceiverSecret::LOST.to_owned()),
    }
}

/// Sends one message, which is a test if there are no `notices`. A mail server that cannot be verified gets
/// `substitute` instead. The error has no secret.
pub(super) async fn send(
    api: &Api,
    supervisor: &Supervisor,
    state: &State,
    settings: &ReceiverSettings,
    notices: &[IncidentNotice],
    substitute: Option<Letter>,
) -> Result<(), String> {
    let secret = settings.secret.as_ref().map(|secret| reveal(api, secret)).transpose()?;
    let node = state.node_name(api.agent.local().node);
    let message = Message { cluster: state.cluster, node: &node, notices };
    let route = match settings.channel.clone() {
        Channel::Mail { to, from, server, user } => Route::Mail {
            route: MailRoute { to, from, server, credentials: user.zip(secret) },
            letter: Letter { subject: message.subject(), body: message.text() },
            substitute,
        },
        Channel::Webhook { .. } => {
            Route::Webhook { url: secret.unwrap_or_default(), json: message.json().to_string() }
        }
    };
    supervisor.notify(Notification { route, ca_certificates: settings.ca_certificates.clone() }).await
}
