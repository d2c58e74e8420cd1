//! Admin commands of a connected controller.

use ashlar_nvme::admin::{
    AbortCommand, GetFeaturesCommand, GetLogPageCommand, IdentifyCommand, RetainEvent, SetFeaturesCommand,
};
use ashlar_nvme::fabrics::{PropertyCommand, PropertySize};
use ashlar_nvme::feature::{FeatureId, Select};
use ashlar_nvme::identify::controller::cmic;
use ashlar_nvme::identify::{Cns, IDENTIFY_SIZE, IdentifyController, IdentifyNamespace, NamespaceList};
use ashlar_nvme::log::ana::{AnaGroups, LSP_GROUPS_ONLY, ana_log_bytes};
use ashlar_nvme::log::{AnaLogHeader, AnaState, LogId};
use ashlar_nvme::registers::Property;
use ashlar_nvme::sgl::DataPointer;
use ashlar_nvme::wire::Wire;
use ashlar_nvme::{CommandId, Nsid, Qid, Sqe};
use ashlar_reactor::IoBuf;

use crate::controller::{Aborted, Controller, Namespace};
use crate::data::{Data, Payload};
use crate::error::{HostError, ProtocolError};

/// Maximum log bytes per command, further limited by MDTS. Enough for a discovery log with 63 entries.
const LOG_CHUNK_MAX: u32 = 64 * 1024;

/// The command identifier is filled in when the command gets its slot.
const CID: CommandId = CommandId(0);

impl Controller {
    /// Runs an admin command that reads `len` bytes. Returns the result field of its completion, and the data.
    async fn read_bytes(&self, sqe: Sqe, len: u32) -> Result<(u64, Vec<u8>), HostError> {
        let data = if len == 0 { Data::None } else { Data::into_buffer(IoBuf::heap(len as usize)) };
        let completion = self.admin_command(sqe, data).await?;
        Ok((completion.result, completion.buffer.map_or_else(Vec::new, |buffer| buffer.to_vec())))
    }

    /// Runs Identify and returns the raw 4096-byte data structure.
    ///
    /// # Errors
    /// See [`Controller::admin_command`].
    pub async fn identify(&self, command: IdentifyCommand, nsid: Nsid) -> Result<Vec<u8>, HostError> {
        let (_, data) = self.read_bytes(command.to_sqe(CID, nsid), IDENTIFY_SIZE as u32).await?;
        Ok(data)
    }

    async fn identify_as<T: Wire>(&self, cns: Cns, nsid: Nsid) -> Result<Box<T>, HostError> {
        let bytes = self.identify(IdentifyCommand::new(cns), nsid).await?;
        <T as Wire>::read_from(&bytes).map(Box::new).map_err(|_| {
            ProtocolError::InvalidData { field: "Identify data length", value: bytes.len() as u64 }.into()
        })
    }

    /// Runs Identify Controller.
    ///
    /// # Errors
    /// See [`Controller::admin_command`].
    pub async fn identify_controller(&self) -> Result<Box<IdentifyController>, HostError> {
        self.identify_as(Cns::Controller, Nsid::NONE).await
    }

    /// Returns the size and format of a namespace.
    ///
    /// # Errors
    /// [`HostError::NoNamespace`] if the namespace is inactive. See also [`Controller::admin_command`].
    pub async fn namespace(&self, nsid: Nsid) -> Result<Namespace, HostError> {
        let identify: Box<IdentifyNamespace> = self.identify_as(Cns::Namespace, nsid).await?;
        let blocks = identify.nsze.get();
        if blocks == 0 {
            return Err(HostError::NoNamespace(nsid));
        }
        let block_bytes = identify.block_size().and_then(|bytes| u32::try_from(bytes).ok());
        let Some(block_bytes) = block_bytes else {
            return Err(ProtocolError::InvalidData {
                field: "LBADS of the format in use",
                value: u64::from(identify.format().lbads()),
            }
            .into());
        };
        Ok(Namespace { nsid, blocks, block_bytes, identify })
    }

    /// Lists all active namespaces in ascending order.
    ///
    /// # Errors
    /// See [`Controller::admin_command`].
    pub async fn active_namespaces(&self) -> Result<Vec<Nsid>, HostError> {
        let mut all = Vec::new();
        let mut last = Nsid(0);
        loop {
            let list: Box<NamespaceList> = self.identify_as(Cns::ActiveNamespaces, last).await?;
            let before = all.len();
            for nsid in list.iter() {
                if nsid <= last {
                    return Err(ProtocolError::InvalidData {
                        field: "NSID order in the namespace list",
                        value: u64::from(nsid.0),
                    }
                    .into());
                }
                last = nsid;
                all.push(nsid);
            }
            // No list starts after FFFFFFFDh.
            if all.len() - before < NamespaceList::MAX || !Nsid(last.0.saturating_add(1)).is_valid() {
                return Ok(all);
            }
        }
    }

    /// Runs Get Log Page, rounding the length up to a multiple of 4. A long log is read in chunks, and only the last
    /// chunk clears the asynchronous event.
    ///
    /// # Errors
    /// See [`Controller::admin_command`].
    pub async fn log_page(&self, command: GetLogPageCommand, nsid: Nsid) -> Result<Vec<u8>, HostError> {
        let max = u64::from(LOG_CHUNK_MAX.min(self.info().transfer_max));
        let total = command.len.div_ceil(4).max(1) * 4;
        let mut log = Vec::new();
        while (log.len() as u64) < total {
            let offset = log.len() as u64;
            let len = (total - offset).min(max);
            let rae = if offset + len < total { RetainEvent::Retain } else { command.rae };
            let chunk = GetLogPageCommand { len, lpo: command.lpo + offset, rae, ..command };
            let (_, data) = self.read_bytes(chunk.to_sqe(CID, nsid), len as u32).await?;
            log.extend(data);
        }
        Ok(log)
    }

    /// Reads a namespace's ANA state on this controller and clears any ANA change event. Returns `Optimized` if the
    /// controller does not support ANA.
    ///
    /// # Errors
    /// If the namespace's group is missing from the log. See also [`Controller::admin_command`].
    pub async fn ana_state(&self, namespace: &Namespace) -> Result<AnaState, HostError> {
        if self.info().identify.cmic & cmic::ANA == 0 {
            return Ok(AnaState::Optimized);
        }
        let command = |groups| GetLogPageCommand {
            lsp: LSP_GROUPS_ONLY,
            ..GetLogPageCommand::new(LogId::Ana, 0, ana_log_bytes(groups, 0) as u32)
        };
        let head = GetLogPageCommand { rae: RetainEvent::Retain, ..command(0) };
        let head = self.log_page(head, Nsid::BROADCAST).await?;
        let groups = AnaLogHeader::read_from(&head).map_or(0, |header| header.ngrps.get());
        let log = self.log_page(command(u64::from(groups)), Nsid::BROADCAST).await?;
        let id = namespace.identify.anagrpid;
        if let Ok(mut all) = AnaGroups::new(&log)
            && let Some((group, _)) = all.find(|(group, _)| group.anagrpid == id)
            && let Ok(state) = group.state()
        {
            return Ok(state);
        }
        Err(ProtocolError::InvalidData { field: "ANA group ID", value: u64::from(id.get()) }.into())
    }

    /// Runs Get Features and returns DW0 and `data_len` bytes of feature data.
    ///
    /// # Errors
    /// See [`Controller::admin_command`].
    pub async fn get_feature(
        &self,
        feature: FeatureId,
        select: Select,
        nsid: Nsid,
        data_len: u32,
    ) -> Result<(u32, Vec<u8>), HostError> {
        let sqe = GetFeaturesCommand::build(CID, nsid, feature, select, DataPointer::None);
        let (result, data) = self.read_bytes(sqe, data_len).await?;
        Ok((result as u32, data))
    }

    /// Runs Set Features and returns DW0.
    ///
    /// # Errors
    /// See [`Controller::admin_command`].
    pub async fn set_feature(
        &self,
        feature: FeatureId,
        nsid: Nsid,
        cdw11: u32,
        data: Option<&[u8]>,
    ) -> Result<u32, HostError> {
        let sqe = SetFeaturesCommand::build(CID, nsid, feature, cdw11, DataPointer::None);
        let data = data.map_or(Data::None, |bytes| Data::Out(Payload::copy_of(bytes)));
        Ok(self.admin_command(sqe, data).await?.result as u32)
    }

    /// Runs Abort and returns whether the command was aborted.
    ///
    /// # Errors
    /// See [`Controller::admin_command`].
    pub async fn abort(&self, queue: Qid, command: CommandId) -> Result<Aborted, HostError> {
        let sqe = AbortCommand { sqid: queue, cid: command }.to_sqe(CID);
        let completion = self.admin_command(sqe, Data::None).await?;
        let not_aborted = completion.result as u32 & AbortCommand::DW0_NOT_ABORTED != 0;
        Ok(if not_aborted { Aborted::No } else { Aborted::Yes })
    }

    /// Sends a Keep Alive now.
    ///
    /// # Errors
    /// As for [`Controller::admin_command`].
    pub async fn keep_alive(&self) -> Result<(), HostError> {
        self.admin_command(ashlar_nvme::admin::keep_alive(CID), Data::None).await?;
        Ok(())
    }

    /// Reads a controller property (Property Get).
    ///
    /// # Errors
    /// See [`Controller::admin_command`].
    pub async fn property(&self, property: Property) -> Result<u64, HostError> {
        let command = PropertyCommand::get(CID, property.code(), property.size());
        let value = self.admin_command(*command.as_sqe(), Data::None).await?.result;
        Ok(match property.size() {
            PropertySize::Four => value & u64::from(u32::MAX),
            PropertySize::Eight => value,
        })
    }

    /// Writes a controller property (Property Set).
    ///
    /// # Errors
    /// See [`Controller::admin_command`].
    pub async fn set_property(&self, property: Property, value: u64) -> Result<(), HostError> {
        let command = PropertyCommand::set(CID, property.code(), property.size(), value);
        self.admin_command(*command.as_sqe(), Data::None).await?;
        Ok(())
    }
}
