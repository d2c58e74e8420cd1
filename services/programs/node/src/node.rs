//! Node startup, configuration reload and shutdown.
//!
//! The public futures are boxed. An `async fn` is compiled in each crate that polls it, and these contain the whole
//! generic engine.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use ashlar_api::RequestMetrics;
use ashlar_auth::Requirement;
use ashlar_data_path::storage::Storage;
use ashlar_reactor::{Cores, CoresConfig, CoresHandle, Error as ReactorError};
use ashlar_target::Target;
use ashlar_target::inventory::Portal;
use ashlar_target::target::ChangeError;
use ashlar_volume::RestoreSettings;
use futures_util::future::LocalBoxFuture;

use crate::cluster::discovery::PORT_IDS;
use crate::cluster::{Cluster, ClusterError};
use crate::config::{Config, ConfigError, ConfigSource, PortalSettings};
use crate::config_apply::ConfigApplier;
use crate::limits::DRAIN_TIMEOUT;
use crate::log::LevelHandle;
use crate::metrics::server::{self, Source as _};
use crate::notify;
use crate::observer::Observer;

/// Error starting or stopping a node.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The data cores failed to start or stop.
    #[error("data core error: {0}")]
    Cores(#[from] ReactorError),
    /// An NVMe-oF target operation failed, usually binding a portal.
    #[error(transparent)]
    Target(#[from] ChangeError),
    /// The metrics address could not be bound.
    #[error(
        "failed to listen on {address} for metrics: {source}; change [metrics] listen, or set enabled = false"
    )]
    Metrics {
        /// The listen address.
        address: SocketAddr,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The storage engine, the cluster port or the management API failed to start.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// Signal handlers could not be installed.
    #[error("failed to install signal handlers: {0}")]
    Signals(#[source] io::Error),
    /// In-flight host commands did not complete before the shutdown timeout.
    #[error("abandoned host commands that did not complete within {} s", DRAIN_TIMEOUT.as_secs())]
    Drain,
}

/// A running node.
pub struct Node {
    source: ConfigSource,
    cores: Cores,
    target: Target<Storage>,
    cluster: Option<Cluster>,
    applier: ConfigApplier,
    observer: Arc<Observer>,
    level: LevelHandle,
}

/// The addresses a node listens on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Addresses {
    /// NVMe/TCP portals, in configuration order.
    pub portals: Vec<SocketAddr>,
    /// The metrics endpoint, if enabled.
    pub metrics: Option<SocketAddr>,
    /// The cluster endpoint, if `[cluster]` is configured.
    pub cluster: Option<SocketAddr>,
}

impl Node {
    /// Starts a node. Unusable storage is logged and skipped. `source` is read again on reload, and `missing`
    /// applies only if the node's state must be restored from its devices.
    ///
    /// # Errors
    /// Fails if the cores or the storage engine cannot start, or an address cannot be bound.
    pub fn start<'a>(
        source: &'a ConfigSource,
        config: &'a Config,
        level: LevelHandle,
        restore: RestoreSettings,
    ) -> LocalBoxFuture<'a, Result<(Self, Addresses), NodeError>> {
        Box::pin(Self::start_components(source, config, level, restore))
    }

    async fn start_components(
        source: &ConfigSource,
        config: &Config,
        level: LevelHandle,
        restore: RestoreSettings,
    ) -> Result<(Self, Addresses), NodeError> {
        let cores_started = ashlar_reactor::clock::read();
        let cores = Cores::start(&CoresConfig {
            cpus: config.cores.cpus.clone(),
            buffers: config.cores.buffers,
            register_buffers: true,
            spin: config.cores.spin,
        })?;
        let target = Target::start_with(cores.handle(), crate::limits::for_target()).await?;
        let request_metrics = RequestMetrics::default();
        let cluster = match &config.cluster {
            None => None,
            Some(settings) => Some(
                Cluster::start(
                    (config, settings),
                    (cores.handle(), &target),
                    restore,
                    request_metrics.clone(),
                )
                .await?,
            ),
        };
        let services = cluster.as_ref().map(|cluster| (Arc::clone(&cluster.plane), cluster.handle.clone()));
        let observer =
            Arc::new(Observer::new(cores.handle(), cores_started, target.clone(), services, request_metrics));
        let metrics = match config.metrics {
            None => None,
            Some(address) => {
                let listening = server::listen(address).await;
                let (listener, bound) = listening.map_err(|source| NodeError::Metrics { address, source })?;
                tokio::spawn(server::serve(listener, Arc::clone(&observer)));
                Some(bound)
            }
        };
        let mut applier = ConfigApplier::new(target.clone(), cores.handle(), config);
        observer.record_apply(applier.apply(config).await);
        for (nqn, subsystem) in &config.subsystems {
            if subsystem.hosts == ashlar_target::inventory::HostAccess::default() {
                tracing::warn!(subsystem = %nqn, "no host is allowed to connect; set hosts or allow_any_host");
            }
        }
        if let Some(cluster) = &cluster {
            cluster.wait_until_exported(&target).await;
        }
        let mut portals = Vec::new();
        for portal in assign_port_ids(config) {
            portals.push(ashlar_data_path::serve_hosts(&target, portal).await?);
        }
        if let (Some(cluster), Some(settings)) = (&cluster, &config.cluster) {
            cluster.start_registration(settings, &advertised_addresses(config, &portals));
        }
        observer.set_serving();
        let watched = Arc::clone(&observer);
        tokio::spawn(notify::run_watchdog(async move || watched.health_error().await.is_none()));
        let addresses =
            Addresses { portals, metrics, cluster: cluster.as_ref().map(|cluster| cluster.listen_address) };
        let node = Self { source: source.clone(), cores, target, cluster, applier, observer, level };
        Ok((node, addresses))
    }

    /// Returns the data cores.
    pub fn cores(&self) -> CoresHandle {
        self.cores.handle()
    }

    /// Returns the source of the node's metrics.
    pub fn observer(&self) -> &Observer {
        &self.observer
    }

    /// Returns the currently applied configuration.
    pub fn applied_config(&self) -> &Config {
        self.applier.config()
    }

    /// Reloads and applies the configuration file. An invalid file changes nothing.
    pub fn reload(&mut self) -> LocalBoxFuture<'_, ()> {
        Box::pin(self.apply_config_file())
    }

    async fn apply_config_file(&mut self) {
        let config = match self.source.load() {
            Ok(config) => config,
            Err(error) => return self.reject_config(&error),
        };
        self.level.set(config.log.level);
        let outcome = self.applier.apply(&config).await;
        self.observer.record_reload(outcome);
        let applied = outcome.applied;
        let failed = outcome.failed;
        tracing::info!(applied, failed, "configuration reloaded");
    }

    fn reject_config(&self, error: &ConfigError) {
        self.observer.record_rejected_reload();
        for line in error.to_string().lines() {
            tracing::error!("configuration rejected: {line}");
        }
        tracing::error!("keeping the previous configuration");
    }

    /// Disconnects hosts, drains in-flight commands and stops the cores.
    ///
    /// # Errors
    /// Fails if commands or core tasks do not finish within the timeout.
    pub fn stop(self) -> LocalBoxFuture<'static, Result<(), NodeError>> {
        Box::pin(self.stop_components())
    }

    async fn stop_components(self) -> Result<(), NodeError> {
        self.observer.set_stopping();
        if let Some(cluster) = &self.cluster {
            cluster.stop().await;
        }
        // The switchovers have their own timeouts, which all expire if the other nodes are stopping too.
        let start = Instant::now();
        let drained = tokio::time::timeout(DRAIN_TIMEOUT, self.target.stop()).await;
        drop((self.applier, self.target, self.observer));
        let cores = self.cores;
        let remaining = DRAIN_TIMEOUT.saturating_sub(start.elapsed());
        let stopped = tokio::task::spawn_blocking(move || cores.stop(remaining)).await;
        match stopped {
            Ok(result) => result?,
            Err(panic) => std::panic::resume_unwind(panic.into_panic()),
        }
        drained.map_err(|_| NodeError::Drain)??;
        Ok(())
    }
}

/// Returns the portal addresses to register with the cluster. Wildcard addresses are never included.
fn advertised_addresses(config: &Config, bound: &[SocketAddr]) -> Vec<SocketAddr> {
    let all = config.portals.iter().zip(bound);
    let advertised = all.filter_map(|(settings, bound)| {
        let ip = advertised_ip(config, settings)?;
        Some(SocketAddr::new(ip, settings.advertise.unwrap_or(*bound).port()))
    });
    advertised.collect()
}

/// Returns the IP address that other nodes advertise for a portal, if any.
fn advertised_ip(config: &Config, settings: &PortalSettings) -> Option<IpAddr> {
    let ip = settings.advertise.unwrap_or(settings.listen).ip();
    let cluster = config.cluster.as_ref().map(|cluster| cluster.listen.ip());
    let ip = cluster.filter(|_| ip.is_unspecified()).unwrap_or(ip);
    (!settings.discovery_only && !ip.is_unspecified()).then_some(ip)
}

/// Assigns a PORTID to each portal. Advertised portals count up from 1, which matches how other nodes number them. The
/// others count down from the end of the range.
fn assign_port_ids(config: &Config) -> Vec<Portal> {
    let mut advertised = 1..;
    let mut others = (1..PORT_IDS).rev();
    let number = |settings: &PortalSettings| {
        let PortalSettings { listen, advertise, discovery_only, require_tls } = *settings;
        let tls = if require_tls { Requirement::Required } else { Requirement::Optional };
        let is_advertised = config.cluster.is_none() || advertised_ip(config, settings).is_some();
        let port_id = if is_advertised { advertised.next() } else { others.next() };
        // The range holds twice the maximum number of portals, so it is never exhausted.
        Portal { listen, advertise, port_id: port_id.unwrap_or(PORT_IDS), discovery_only, tls }
    };
    config.portals.iter().map(number).collect()
}
