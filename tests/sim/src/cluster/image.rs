//! Images of whole machines, and the repair of a member that was restored from one (PROTOCOL R40, CONTROL C84).

use std::rc::Rc;

use ashlar_agent::Environment as _;
use ashlar_control::Command;
use ashlar_control::cluster::{ClusterCommand, ControlMember};
use ashlar_control::ids::StartToken;
use ashlar_control::raft::{Identity, VerifiedCopy};
use ashlar_sim::disk::Image;

use super::{Cluster, Machine, Process};
use crate::database::{RaftDatabase, Rows};
use crate::drive::Drive;
use crate::inventory::Inventory;
use crate::rpc::new_id;

/// The drives and the state directory of a machine at one instant.
pub(crate) struct MachineImage {
    drives: Vec<(Rc<Drive>, Image, Inventory)>,
    metadata: Rows,
    journal_positions: Option<Vec<u8>>,
    progress: Option<Vec<u8>>,
    raft: RaftDatabase,
}

impl Machine {
    pub(crate) fn image(&self) -> MachineImage {
        let drives = self.drives.borrow().clone().into_iter();
        let drives =
            drives.map(|drive| (Rc::clone(&drive), drive.device.image(), drive.inventory.borrow().clone()));
        MachineImage {
            drives: drives.collect(),
            metadata: self.metadata.borrow().clone(),
            journal_positions: self.journal_positions.borrow().clone(),
            progress: self.progress.borrow().clone(),
            raft: self.raft.borrow().copy(),
        }
    }

    /// Stops the member until it has been repaired.
    pub(super) fn discard_member(&self) {
        self.discarded_disk.set(Some(self.disk.get()));
        if let Some(process) = self.process() {
            process.environment.raft.has_failed.set(true);
            process.environment.raft.stop();
        }
    }

    /// Returns whether the member waits for its repair.
    pub(crate) fn is_member_discarded(&self) -> bool {
        self.discarded_disk.get() == Some(self.disk.get())
    }
}

impl Cluster {
    /// Powers a machine off, and puts an image of it back.
    pub(crate) fn restore_image(&self, machine: &Machine, image: MachineImage) {
        self.simulation.note(format!("{} is restored from an image", machine.name));
        self.simulation.cover("machines restored from an image");
        self.cut_power(machine);
        for (drive, contents, inventory) in image.drives {
            drive.device.roll_back(contents);
            drive.inventory.replace(inventory);
        }
        machine.metadata.replace(image.metadata);
        machine.journal_positions.replace(image.journal_positions);
        machine.progress.replace(image.progress);
        machine.raft.replace(image.raft);
    }

    /// Makes one attempt to replace a member's storage with a copy of the leader's state.
    pub(super) async fn repair_member(self: &Rc<Self>, machine: &Machine, identity: Identity) -> Option<()> {
        let ControlMember { disk, address, fallback_addresses } = machine.as_member(&self.network);
        let token = StartToken(new_id(&self.world));
        let member = identity.id;
        let handler = async move |leader: Rc<Process>| {
            let environment = &leader.environment;
            let previous = environment.read().await.ok()?.state.start_tokens.get(&member).copied();
            let command =
                ClusterCommand::SetAddress { member, disk, address, fallback_addresses, previous, token };
            environment.propose(Command::Cluster(command)).await.ok()?.ok()?;
            environment.read().await.ok()?;
            Some(environment.raft.member()?.copy_state().chunks().ok()?.concat())
        };
        let rows = self.call(machine.index, self.leader()?.environment.machine, handler).await?;
        let copy = VerifiedCopy::new(identity, token, rows).ok()?;
        // A restore of the control plane may have replaced the control directory meanwhile.
        if machine.is_member_discarded() {
            let mut database = RaftDatabase::default();
            copy.write(&mut database).expect("write to a blank database");
            machine.raft.replace(database);
            machine.discarded_disk.take();
        }
        Some(())
    }
}
