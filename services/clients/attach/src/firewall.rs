//! An nftables table that keeps containers from reaching portals with the host's address (CONTROL C71).
//!
//! The rules name ports and no addresses, because a portal may listen on more addresses than it advertises, and a node
//! may export a volume before this host knows of it. They use no sets, because some versions of `nft` crash on the sets
//! of newer ones, even in another program's table.

use std::collections::BTreeSet;

use tokio::sync::Mutex;
use tonic::Status;

use crate::host::Host;
use crate::{SHORT_TIMEOUT, run};

/// The port of NVMe/TCP, which is closed even before the first volume is attached.
const DEFAULT_PORT: u16 = 4420;

/// Keeps the table `inet ashlar` in place. The table outlives the process, so that a restart opens no gap.
#[derive(Debug, Default)]
pub struct Firewall(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    /// Only grows, because a port that one volume has left is likely to be used by another.
    ports: BTreeSet<u16>,
    /// How `nft` listed the table with these ports. `None` until it is installed.
    listing: Option<String>,
}

/// Returns the commands that replace the table in one transaction.
fn commands(ports: &BTreeSet<u16>) -> String {
    let mut lines = vec![
        "add table inet ashlar".to_owned(),
        "delete table inet ashlar".to_owned(),
        "add table inet ashlar".to_owned(),
        "add chain inet ashlar forward { type filter hook forward priority -10; }".to_owned(),
        "add chain inet ashlar output { type filter hook output priority -10; }".to_owned(),
    ];
    for port in ports {
        // Only new connections match, because any client may have this port as its source, and must get its replies.
        let connect = format!("tcp dport {port} tcp flags & (syn | ack) == syn");
        lines.push(format!("add rule inet ashlar forward {connect} reject with tcp reset"));
        // IPVS passes the packets of a Service through the output hook instead.
        lines.push(format!("add rule inet ashlar output {connect} fib saddr type != local drop"));
    }
    lines.join("; ")
}

/// Returns the table as the kernel has it, or `None` if it is missing or cannot be read.
async fn list(host: &impl Host) -> Option<String> {
    let output = host.run("nft", &["list", "table", "inet", "ashlar"], SHORT_TIMEOUT).await.ok()?;
    (output.code == 0).then_some(output.stdout)
}

impl Firewall {
    /// Closes `ports` in addition to those of earlier calls, and repairs the table if another program has changed it.
    pub async fn close(&self, host: &impl Host, ports: BTreeSet<u16>) -> Result<(), Status> {
        let mut table = self.0.lock().await;
        if ports.is_subset(&table.ports) && table.listing.is_some() && table.listing == list(host).await {
            return Ok(());
        }
        table.ports.insert(DEFAULT_PORT);
        table.ports.extend(ports);
        table.listing = None;
        let commands = commands(&table.ports);
        run(host, "nft", &[&commands], SHORT_TIMEOUT).await.map_err(|status| {
            Status::new(status.code(), status.message().replace(&commands, "for table `inet ashlar`"))
        })?;
        // Another program may have flushed the rules since, and an empty table must not become the reference.
        table.listing = list(host).await.filter(|listing| listing.contains("reject with tcp reset"));
        Ok(())
    }
}
