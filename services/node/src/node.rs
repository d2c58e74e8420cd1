//! A running node: data cores, the target on them, what it serves, and its metrics; from start to stop.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_reactor::{Cores, CoresConfig, Error as ReactorError};
use ashlar_target::Target;
use ashlar_target::inventory::Portal;
use ashlar_target::target::ChangeError;

use crate::api::{self, Calls};
use crate::apply::Served;
use crate::cluster::Cluster;
use crate::cluster::discovery::PORT_IDS;
use crate::config::{Config, ConfigError, PortalSettings};
use crate::limits::DRAIN;
use crate::log::LevelSwitch;
use crate::metrics::server::{self, Source as _};
use crate::notify;
use crate::observer::Observer;
use crate::state::{Folder, StateError};
use crate::storage::{Means, Storage};
use crate::volumes::{Engine, EngineError, MissingDevices};

/// How long the cores may take to say what happened last.
const LAST_WORDS: Duration = Duration::from_secs(1);

/// Why a node cannot start or did not stop well.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The data cores.
    #[error("the data cores: {0}")]
    Cores(#[from] ReactorError),
    /// A portal, mostly.
    #[error(transparent)]
    Target(#[from] ChangeError),
    /// The address of the metrics.
    #[error(
        "could not listen on {address} for metrics: {source}; [metrics] listen gives another address, \
         enabled = false does without"
    )]
    Metrics {
        /// The address.
        address: SocketAddr,
        /// The system's reason.
        source: io::Error,
    },
    /// The management API.
    #[error("could not listen on a socket in {} for the management API: {source}", folder.display())]
    Api {
        /// The folder of the state.
        folder: PathBuf,
        /// The system's reason.
        source: io::Error,
    },
    /// The address for other nodes.
    #[error(
        "could not listen on {address} for other nodes: {source}; [cluster] listen gives another address"
    )]
    Cluster {
        /// The address.
        address: SocketAddr,
        /// The system's reason.
        source: io::Error,
    },
    /// The folder of the state.
    #[error(transparent)]
    State(#[from] StateError),
    /// What volumes need.
    #[error("the volumes cannot be started: {0}")]
    Engine(#[from] EngineError),
    /// Signals cannot be heeded.
    #[error("signals cannot be heeded: {0}")]
    Signals(#[source] io::Error),
    /// Commands of hosts, or what they hold, did not end in time.
    #[error("hosts' commands did not end within {} s and were given up", DRAIN.as_secs())]
    Drain,
}

/// A running node.
#[derive(Debug)]
pub struct Node {
    path: PathBuf,
    cores: Cores,
    target: Target<Storage>,
    engine: Option<Arc<Engine>>,
    cluster: Option<Cluster>,
    /// Held here if there are no volumes, whose state is in it.
    _folder: Option<Folder>,
    /// What shall be served.
    wanted: Config,
    served: Served,
    observer: Arc<Observer>,
    level: LevelSwitch,
}

/// Where a node can be reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Addresses {
    /// Portals, in the order of the configuration.
    pub portals: Vec<SocketAddr>,
    /// Metrics, if they are served.
    pub metrics: Option<SocketAddr>,
    /// Where other nodes are listened to, if it takes part in a cluster.
    pub cluster: Option<SocketAddr>,
}

impl Node {
    /// Starts a node that serves what `config` says. `path` is where the configuration is read again. Storage that is
    /// not usable is logged and left out: the rest is served. `missing` matters only if the node's state was lost.
    ///
    /// # Errors
    /// If the cores do not start, or an address cannot be listened on.
    pub async fn start(
        path: &Path,
        config: &Config,
        level: LevelSwitch,
        missing: MissingDevices,
    ) -> Result<(Self, Addresses), NodeError> {
        let cores = Cores::start(&CoresConfig {
            cpus: config.cores.cpus.clone(),
            buffers: config.cores.buffers,
            spin: config.cores.spin,
        })?;
        let target = Target::start(cores.handle()).await?;
        let engine = match config.pools.is_empty() {
            true => None,
            false => Some(Engine::start(cores.handle(), config, missing).await?),
        };
        let folder = match (&engine, &config.cluster) {
            (None, Some(_)) => Some(Folder::hold(&config.state_directory)?),
            _ => None,
        };
        let cluster = match &config.cluster {
            None => None,
            Some(settings) => {
                let started = Cluster::start(
                    settings,
                    (&config.state_directory, config.rebuild_after),
                    engine.as_ref(),
                )
                .await;
                Some(started.map_err(|source| NodeError::Cluster { address: settings.listen, source })?)
            }
        };
        let serving = cluster.as_ref().and_then(Cluster::serving);
        let calls = Calls::default();
        if engine.is_some() || cluster.is_some() {
            let folder = &config.state_directory;
            let listener =
                api::listen(folder).map_err(|source| NodeError::Api { folder: folder.clone(), source })?;
            let plane = cluster.as_ref().map(|cluster| (cluster.plane(), cluster.guests()));
            let listener = (listener, calls.clone());
            tokio::spawn(api::serve(listener, engine.clone(), plane, (target.clone(), serving.clone())));
        }
        let observer = Arc::new(Observer::new(
            cores.handle(),
            target.clone(),
            engine.clone(),
            (cluster.as_ref().map(Cluster::plane), serving),
            calls,
        ));
        let metrics = match config.metrics {
            None => None,
            Some(address) => {
                let listening = server::listen(address).await;
                let (listener, bound) = listening.map_err(|source| NodeError::Metrics { address, source })?;
                tokio::spawn(server::serve(listener, Arc::clone(&observer)));
                Some(bound)
            }
        };
        let means = Means { cores: cores.handle(), engine: engine.clone() };
        let mut served = Served::nothing(target.clone(), means, config);
        observer.note_start(served.apply(config).await);
        for (nqn, subsystem) in &config.subsystems {
            if subsystem.hosts == ashlar_target::inventory::HostAccess::default() {
                tracing::warn!(subsystem = %nqn, "no host may connect: give hosts or allow_any_host");
            }
        }
        if let Some(cluster) = &cluster {
            cluster.follow(&target).await;
        }
        let mut portals = Vec::new();
        for portal in numbered(config) {
            portals.push(target.add_portal(portal).await?);
        }
        if let (Some(cluster), Some(settings)) = (&cluster, &config.cluster) {
            cluster.tell(settings, engine.as_ref(), &reached_at(config, &portals));
        }
        observer.note_serving();
        let watched = Arc::clone(&observer);
        tokio::spawn(notify::run_watchdog(async move || watched.trouble().await.is_none()));
        let addresses = Addresses { portals, metrics, cluster: cluster.as_ref().map(Cluster::listens) };
        let (path, wanted) = (path.to_owned(), config.clone());
        let node =
            Self { path, cores, target, engine, cluster, _folder: folder, wanted, served, observer, level };
        Ok((node, addresses))
    }

    /// What is served now.
    pub fn served(&self) -> &Config {
        self.served.config()
    }

    /// Reads the configuration again and serves what it says. If it is not valid, nothing changes.
    pub async fn reload(&mut self) {
        let config = match Config::load(&self.path) {
            Ok(config) => config,
            Err(error) => return self.refuse(&error),
        };
        self.level.set(config.log.level);
        let outcome = self.served.apply(&config).await;
        self.wanted = config;
        self.observer.note_reload(outcome);
        let (applied, failed) = (outcome.applied, outcome.failed);
        tracing::info!(applied, failed, "configuration read again");
    }

    /// Waits until devices come: volumes that could not be served may be servable now, by [`Node::serve`].
    pub async fn devices_came(&self) {
        match &self.engine {
            Some(engine) => engine.devices_came().await,
            None => std::future::pending().await,
        }
    }

    /// Serves what the configuration names and what could not be served yet.
    pub async fn serve(&mut self) {
        let outcome = self.served.apply(&self.wanted).await;
        self.observer.note_start(outcome);
    }

    fn refuse(&self, error: &ConfigError) {
        self.observer.note_refusal();
        for line in error.to_string().lines() {
            tracing::error!("configuration refused: {line}");
        }
        tracing::error!("everything stays as it was");
    }

    /// Lets hosts go, waits for their commands, stops the cores.
    ///
    /// # Errors
    /// If something had to be given up.
    pub async fn stop(self) -> Result<(), NodeError> {
        let begin = Instant::now();
        self.observer.note_stopping();
        if let Some(cluster) = &self.cluster {
            cluster.stop().await;
        }
        let drained = tokio::time::timeout(DRAIN, self.target.stop()).await;
        if let Some(engine) = &self.engine {
            // What hosts were answered last must be in the log, too. A core that does not answer has nothing to tell.
            let _ = tokio::time::timeout(LAST_WORDS, engine.tell()).await;
        }
        drop((self.served, self.target, self.observer, self.engine));
        let cores = self.cores;
        let left = DRAIN.saturating_sub(begin.elapsed());
        let stopped = tokio::task::spawn_blocking(move || cores.stop(left)).await;
        match stopped {
            Ok(result) => result?,
            Err(panic) => std::panic::resume_unwind(panic.into_panic()),
        }
        drained.map_err(|_| NodeError::Drain)??;
        Ok(())
    }
}

/// Where hosts reach the portals that are listened on: not at an address that stands for all.
fn reached_at(config: &Config, bound: &[SocketAddr]) -> Vec<SocketAddr> {
    let all = config.portals.iter().zip(bound);
    let told = all.filter_map(|(settings, bound)| {
        let ip = told_ip(config, settings)?;
        Some(SocketAddr::new(ip, settings.advertise.unwrap_or(*bound).port()))
    });
    told.collect()
}

/// By which address other nodes tell hosts of a portal, if they do.
fn told_ip(config: &Config, settings: &PortalSettings) -> Option<IpAddr> {
    let ip = settings.advertise.unwrap_or(settings.listen).ip();
    let cluster = config.cluster.as_ref().map(|cluster| cluster.listen.ip());
    let ip = cluster.filter(|_| ip.is_unspecified()).unwrap_or(ip);
    (!settings.discovery_only && !ip.is_unspecified()).then_some(ip)
}

/// The portals of the configuration. Other nodes number those that they tell of by themselves, from 1 on; the rest is
/// counted down.
fn numbered(config: &Config) -> Vec<Portal> {
    let (mut told, mut others) = (1.., (1..PORT_IDS).rev());
    let number = |settings: &PortalSettings| {
        let PortalSettings { listen, advertise, discovery_only } = *settings;
        let is_told = config.cluster.is_none() || told_ip(config, settings).is_some();
        let port_id = if is_told { told.next() } else { others.next() };
        // There are at most half as many portals as numbers.
        Portal { listen, advertise, port_id: port_id.unwrap_or(PORT_IDS), discovery_only }
    };
    config.portals.iter().map(number).collect()
}
