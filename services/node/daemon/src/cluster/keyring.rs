//! Keeps the agent supplied with the contents of the keyring file (ENCRYPTION E10, E14).

use std::path::Path;
use std::rc::Rc;
use std::sync::Once;
use std::time::Duration;

use ashlar_agent::Agent;
use ashlar_cipher::{Keyring, KeyringError};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::environment::NodeEnvironment;
use crate::config::Config;

/// Interval between reads. A secret store replaces the file without notice.
const READ_INTERVAL: Duration = Duration::from_secs(2);

/// How long a read may hang before the file counts as unusable.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

fn read(path: &Path, state_directory: &Path) -> Result<Keyring, KeyringError> {
    if let Ok(state_directory) = state_directory.canonicalize()
        && let Ok(path) = path.canonicalize()
        && path.starts_with(state_directory)
    {
        return Err(std::io::Error::other("it must not be in the state directory").into());
    }
    let keyring = Keyring::read(path)?;
    if let Some(warning) = Keyring::permission_warning(path) {
        static WARNED: Once = Once::new();
        WARNED.call_once(|| tracing::warn!("{warning}"));
    }
    // A core dump would have the keys.
    set_dumpable_behavior(DumpableBehavior::NotDumpable).map_err(std::io::Error::from)?;
    Ok(keyring)
}

/// Reads the file once, so that the node's first volumes need not move elsewhere, and then periodically.
pub(super) async fn start_reloading(agent: &Rc<Agent<NodeEnvironment>>, config: &Config) {
    let reader = Rc::clone(agent);
    let path = config.keyring.clone();
    let state_directory = config.state_directory.clone();
    let (started, has_started) = oneshot::channel::<()>();
    agent.engine().spawn(async move {
        let failed = |cause: &dyn std::fmt::Display| format!("failed to read {}: {cause}", path.display());
        let mut started = Some(started);
        loop {
            let path = path.clone();
            let state_directory = state_directory.clone();
            // A read that hangs is not repeated, because each takes a thread.
            let mut reading = spawn_blocking(move || read(&path, &state_directory));
            loop {
                let result = timeout(READ_TIMEOUT, &mut reading).await;
                reader.set_keyring(match &result {
                    Ok(Ok(file)) => file.as_ref().cloned().map_err(|error| failed(error)),
                    Ok(Err(panic)) => Err(failed(panic)),
                    Err(elapsed) => Err(failed(elapsed)),
                });
                drop(started.take());
                if result.is_ok() {
                    break;
                }
            }
            sleep(READ_INTERVAL).await;
        }
    });
    // Dropping the sender is the signal.
    let _ = has_started.await;
}
