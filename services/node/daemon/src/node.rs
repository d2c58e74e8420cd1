//! Node startup, configuration reload and shutdown.
//!
//! The public futures are boxed. An `async fn` is compiled in each crate that polls it, and these contain the whole
//! generic engine.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use ashlar_api::RequestMetrics;
use ashlar_data_path::volume_opener::VolumeOpener;
use ashlar_reactor::{Cores, CoresConfig, CoresHandle, Error as ReactorError, Threads};
use ashlar_target::Target;
use ashlar_target::target::ChangeError;
use ashlar_volume::RestoreSettings;
use futures_util::future::LocalBoxFuture;

use crate::cluster::{Cluster, ClusterError};
use crate::config::{Config, ConfigSource};
use crate::health_check::Phase;
use crate::limits::DRAIN_TIMEOUT;
use crate::log::LevelHandle;
use crate::management::ManagementRuntime;
use crate::metrics::LastReload;
use crate::metrics::server::{self, Source as _};
use crate::notify;
use crate::observer::Observer;
use crate::reload::settings_requiring_restart;

/// Error starting or stopping a node.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The data cores failed to start or stop.
    #[error("data core error: {0}")]
    Cores(#[from] ReactorError),
    /// An NVMe-oF target operation failed.
    #[error(transparent)]
    Target(#[from] ChangeError),
    /// The metrics address could not be bound.
    #[error(
        "failed to listen on {address} for metrics: {source}; change [metrics] listen, or set enabled = false"
    )]
    Metrics { address: SocketAddr, source: io::Error },
    /// The storage engine, the cluster port, a portal or the management API failed to start.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// The thread for API calls and metrics scrapes failed to start.
    #[error("failed to start the management thread: {0}")]
    Management(#[source] io::Error),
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
    target: Target<VolumeOpener>,
    cluster: Cluster,
    management: ManagementRuntime,
    /// The configuration with which the node started.
    config: Config,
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
    /// The endpoints for other nodes and remote API clients, in configuration order.
    pub cluster: Vec<SocketAddr>,
}

impl Node {
    /// Starts a node. Unusable devices are logged and skipped. `source` is read again on reload, and `restore`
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
        let cores = Cores::start(&CoresConfig {
            cpus: config.cores.cpus.clone(),
            is_confined: config.cores.is_confined,
            threads: Threads::for_tests(config.cores.threads),
            buffers: config.cores.buffers,
            register_buffers: true,
            spin: config.cores.spin,
        })?;
        let target = Target::start_with(cores.handle(), crate::limits::for_target()).await?;
        let request_metrics = RequestMetrics::default();
        let management = ManagementRuntime::start().map_err(NodeError::Management)?;
        let (cluster, mut pending) = Cluster::start(
            config,
            cores.handle(),
            &target,
            restore,
            request_metrics.clone(),
            management.handle(),
        )
        .await?;
        let observer = Arc::new(Observer::new(cores.handle(), &cluster, request_metrics));
        let metrics = match config.metrics {
            None => None,
            Some(address) => {
                let listening = server::listen(address);
                let (listener, bound) = listening.map_err(|source| NodeError::Metrics { address, source })?;
                let token_file = config.metrics_token_file.clone();
                tokio::spawn(server::serve(
                    listener,
                    Arc::clone(&observer),
                    token_file,
                    management.handle().clone(),
                ));
                Some(bound)
            }
        };
        target.set_dhchap_algorithms(config.dhchap.clone()).await?;
        cluster.wait_until_exported(&target).await;
        let listeners = &mut pending.listeners;
        listeners.open_portals().await?;
        let addresses = Addresses {
            portals: listeners.portal_addresses(),
            metrics,
            cluster: listeners.cluster_addresses(),
        };
        cluster.start_registration(&config.cluster, pending);
        observer.set_phase(Phase::Serving);
        let watched = Arc::clone(&observer);
        tokio::spawn(notify::run_watchdog(async move || watched.health_error().await.is_none()));
        let node = Self {
            source: source.clone(),
            cores,
            target,
            cluster,
            management,
            config: config.clone(),
            observer,
            level,
        };
        Ok((node, addresses))
    }

    pub fn cores(&self) -> CoresHandle {
        self.cores.handle()
    }

    /// Returns the source of the node's metrics.
    pub fn observer(&self) -> &Observer {
        &self.observer
    }

    /// Reloads and applies the configuration file. An invalid file changes nothing.
    pub fn reload(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(self.apply_config_file())
    }

    async fn apply_config_file(&self) {
        match self.try_reload().await {
            Ok(()) => {
                self.observer.record_reload(LastReload::Applied);
                tracing::info!("configuration reloaded");
            }
            Err(error) => {
                self.observer.record_reload(LastReload::Failed);
                for line in error.to_string().lines() {
                    tracing::error!("configuration rejected: {line}");
                }
                tracing::error!("keeping the previous configuration");
            }
        }
    }

    async fn try_reload(&self) -> Result<(), Box<dyn Error>> {
        // The agent shares this thread, and the file may be on a slow disk.
        let source = self.source.clone();
        let config = tokio::task::spawn_blocking(move || source.load()).await??;
        self.target.set_dhchap_algorithms(config.dhchap.clone()).await?;
        self.level.set(config.log.level);
        for key in settings_requiring_restart(&self.config, &config) {
            tracing::warn!(key, "configuration change requires a restart");
        }
        Ok(())
    }

    /// Disconnects hosts, drains in-flight commands and stops the cores.
    ///
    /// # Errors
    /// Fails if commands or core tasks do not finish within the timeout.
    pub fn stop(self) -> LocalBoxFuture<'static, Result<(), NodeError>> {
        Box::pin(self.stop_components())
    }

    async fn stop_components(self) -> Result<(), NodeError> {
        self.observer.set_phase(Phase::Stopping);
        self.cluster.stop().await;
        // The switchovers have their own timeouts, which all expire if the other nodes are stopping too.
        let start = Instant::now();
        let drained = tokio::time::timeout(DRAIN_TIMEOUT, self.target.stop()).await;
        let remaining = DRAIN_TIMEOUT.saturating_sub(start.elapsed());
        self.cluster.flush_devices().await;
        drop(self.target);
        drop(self.observer);
        let cores = self.cores;
        let stopped = tokio::task::spawn_blocking(move || cores.stop(remaining)).await;
        self.management.stop().await;
        match stopped {
            Ok(result) => result?,
            Err(panic) => std::panic::resume_unwind(panic.into_panic()),
        }
        drained.map_err(|_| NodeError::Drain)??;
        Ok(())
    }
}
