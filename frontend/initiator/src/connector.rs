//! Connects the queues of one controller: TCP, TLS, the Connect command and authentication (NVMe Base 2.0 §6.3).

use std::net::SocketAddr;
use std::rc::Rc;

use ashlar_auth::dhchap::Parties;
use ashlar_auth::{DhchapKeys, TlsCredential};
use ashlar_nvme::fabrics::{ConnectAttributes, ConnectCommand, ConnectData, ConnectResponse};
use ashlar_nvme::wire::Wire;
use ashlar_nvme::{Cntlid, CommandId, Nqn, Qid};
use ashlar_reactor::spawn;

use crate::authentication::{self, Purpose};
use crate::config::{FlowControl, HostConfig, TlsMode};
use crate::connection::{Connection, ConnectionGuard, run_watchdog, with_timeout};
use crate::data::{Data, Payload};
use crate::error::{HostError, ProtocolError};
use crate::queue_state::SqhdMode;

/// Admin queue size. Every controller supports this, because ASQSZ is at least 32.
const ADMIN_ENTRIES: u16 = 32;

/// The parameters needed to connect a controller's I/O queues. Can be sent to another core.
#[derive(Debug, Clone)]
pub struct QueueConnector {
    address: SocketAddr,
    pub(crate) subsystem: Nqn,
    pub(crate) config: HostConfig,
    tls_key: Option<TlsCredential>,
    pub(crate) cntlid: Cntlid,
    pub(crate) limits: IoQueueLimits,
}

/// Known once the controller has been initialized. Until then, no I/O queue can connect.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct IoQueueLimits {
    pub(crate) entries: u16,
    /// Number of queues granted.
    pub(crate) count: u16,
    /// In bytes.
    pub(crate) in_capsule_max: u32,
    /// In bytes.
    pub(crate) transfer_max: u32,
}

impl QueueConnector {
    /// Connects the admin queue of a new controller.
    pub(crate) async fn connect_admin(
        address: SocketAddr,
        subsystem: &Nqn,
        config: &HostConfig,
    ) -> Result<(Self, ConnectionGuard), HostError> {
        let mut connector = Self {
            address,
            subsystem: subsystem.clone(),
            config: config.clone(),
            tls_key: None,
            cntlid: Cntlid::DYNAMIC,
            limits: IoQueueLimits::default(),
        };
        connector.tls_key = match &config.tls {
            TlsMode::Off => None,
            TlsMode::Key(key) => Some(TlsCredential::Configured(key.clone())),
            TlsMode::Concatenation => Some(connector.generate_tls_key().await?),
        };
        let link = connector.open(Qid::ADMIN, ADMIN_ENTRIES).await?;
        connector.cntlid = connect_command(&link.connection, &connector, Qid::ADMIN, ADMIN_ENTRIES).await?;
        Ok((connector, link))
    }

    pub(crate) fn transfer_max(&self) -> u32 {
        self.limits.transfer_max
    }

    /// Returns the number of I/O queues granted.
    #[must_use]
    pub fn io_queues(&self) -> u16 {
        self.limits.count
    }

    pub(crate) async fn authenticate(
        &self,
        connection: &Rc<Connection>,
        keys: &DhchapKeys,
    ) -> Result<(), HostError> {
        self.run_transaction(connection, keys, Purpose::Authentication).await?;
        Ok(())
    }

    async fn run_transaction(
        &self,
        connection: &Rc<Connection>,
        keys: &DhchapKeys,
        purpose: Purpose,
    ) -> Result<Option<TlsCredential>, HostError> {
        let parties = Parties { host: self.config.host_nqn.clone(), subsystem: self.subsystem.clone() };
        authentication::authenticate(connection, &parties, keys, purpose, self.config.admin_timeout).await
    }

    async fn open(&self, qid: Qid, entries: u16) -> Result<ConnectionGuard, HostError> {
        let Self { address, subsystem, tls_key, config, .. } = self;
        let connection =
            Connection::open(*address, subsystem, tls_key.as_ref(), qid, entries, config).await?;
        Ok(ConnectionGuard { connection })
    }

    /// Authenticates on a temporary connection without TLS, and returns the PSK that this generates (NVME N23).
    async fn generate_tls_key(&self) -> Result<TlsCredential, HostError> {
        let keys = self.config.dhchap.as_ref().ok_or(HostError::AuthenticationRequired)?;
        let link = self.open(Qid::ADMIN, ADMIN_ENTRIES).await?;
        let response = send_connect(&link.connection, self, Qid::ADMIN, ADMIN_ENTRIES).await?;
        if !response.atr() && !response.ascr() {
            return Err(HostError::ConcatenationUnavailable);
        }
        self.run_transaction(&link.connection, keys, Purpose::Concatenation)
            .await?
            .ok_or(HostError::ConcatenationUnavailable)
    }

    pub(crate) async fn connect_queue(&self, qid: Qid) -> Result<ConnectionGuard, HostError> {
        if qid.is_admin() || qid.0 > self.limits.count {
            return Err(HostError::Limit {
                parameter: "I/O queue ID",
                value: u64::from(qid.0),
                max: u64::from(self.limits.count),
            });
        }
        let link = self.open(qid, self.limits.entries).await?;
        connect_command(&link.connection, self, qid, self.limits.entries).await?;
        link.connection
            .with_queue_state(|queue_state| queue_state.in_capsule_max = self.limits.in_capsule_max);
        if !self.config.io_timeout.is_zero() {
            spawn(run_watchdog(Rc::clone(&link.connection), self.config.io_timeout));
        }
        Ok(link)
    }
}

/// Sends Connect on a new connection and records whether flow control was disabled.
async fn send_connect(
    connection: &Rc<Connection>,
    connector: &QueueConnector,
    qid: Qid,
    entries: u16,
) -> Result<ConnectResponse, HostError> {
    let config = &connector.config;
    let requested = config.flow_control == FlowControl::Disabled;
    let attributes = ConnectAttributes(0).with_disable_flow_control(requested);
    let kato_ms = if qid.is_admin() { keep_alive_ms(config) } else { 0 };
    let command = ConnectCommand::new(CommandId(0), qid, entries - 1, attributes, kato_ms);
    let data = ConnectData::new(config.host_id, connector.cntlid, &connector.subsystem, &config.host_nqn);
    let pending = connection.submit(*command.as_sqe(), Data::Out(Payload::copy_of(data.bytes()))).await?;
    let completion = with_timeout(connection, config.admin_timeout, "Connect", pending).await?;
    let response = ConnectResponse(completion.result as u32);
    let cntlid = Cntlid(response.cntlid());
    if (!qid.is_admin() && cntlid != connector.cntlid) || cntlid.0 >= Cntlid::RESERVED_FROM {
        return Err(ProtocolError::InvalidData {
            field: "CNTLID in the Connect response",
            value: u64::from(cntlid.0),
        }
        .into());
    }
    connection.with_queue_state(|queue_state| {
        // An SQHD of FFFFh in the response means that flow control is disabled (NVMe Base 2.0 §6.3).
        queue_state.sqhd_mode = if requested && queue_state.last_sqhd == u16::MAX {
            SqhdMode::Disabled
        } else {
            SqhdMode::Within(entries)
        };
    });
    Ok(response)
}

/// Sends Connect, authenticates if the controller requests it, and returns the controller ID.
async fn connect_command(
    connection: &Rc<Connection>,
    connector: &QueueConnector,
    qid: Qid,
    entries: u16,
) -> Result<Cntlid, HostError> {
    let response = send_connect(connection, connector, qid, entries).await?;
    let config = &connector.config;
    if response.ascr() {
        return Err(HostError::ConcatenationRequired);
    }
    match &config.dhchap {
        Some(keys) if response.atr() => connector.authenticate(connection, keys).await?,
        None if response.atr() => return Err(HostError::AuthenticationRequired),
        // The controller authenticated itself when the PSK was generated.
        Some(_) if config.tls == TlsMode::Concatenation => {}
        // Controllers may authenticate the admin queue only.
        Some(keys) if keys.controller.is_some() && qid.is_admin() => {
            return Err(HostError::ControllerNotAuthenticated);
        }
        _ => {}
    }
    Ok(Cntlid(response.cntlid()))
}

fn keep_alive_ms(config: &HostConfig) -> u32 {
    u32::try_from(config.keep_alive.as_millis()).unwrap_or(u32::MAX)
}
