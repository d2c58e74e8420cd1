//! Identify Namespace (CNS 00h, 03h, 05h, 08h); NVME N2, N8.

use ashlar_backend::Provisioning;
use ashlar_nvme::identify::independent::NSTAT_NRDY;
use ashlar_nvme::identify::namespace::{NMIC_SHARED, NSATTR_WRITE_PROTECTED, dlfeat, nsfeat};
use ashlar_nvme::identify::{
    IdentifyIndependentNamespace, IdentifyNamespace, IdentifyNvmNamespace, LbaFormat, NsIdDescriptor,
    NsIdWriter,
};
use ashlar_nvme::ids::Nsid;
use ashlar_nvme::opcode::Csi;
use ashlar_nvme::reservation::RESCAP_ALL;
use ashlar_nvme::wire::{U16, U32, U64};
use ashlar_nvme::{Status, Wire};

use super::is_within_nn;
use crate::controller::Controller;
use crate::inventory::{AnaState, LbaSize, Namespace, Permission};
use crate::io::ATOMIC_BYTES;
use crate::limits;

/// Unit of atomic writes and of deallocation: one store block (NVME N8).
const STORE_BLOCK_BYTES: u32 = 4096;
// NACWU must match the unit that fused Compare and Write implements.
const _: () = assert!(ATOMIC_BYTES == STORE_BLOCK_BYTES as u64);

/// VWCNP in the independent structure's NSFEAT: this namespace has no volatile write cache.
const NSFEAT_NO_WRITE_CACHE: u8 = 1 << 5;

/// Converts a byte count to a 0-based block count.
fn blocks_0based(lba: LbaSize, bytes: u32) -> U16 {
    U16::new((bytes / lba.bytes() - 1) as u16)
}

fn rescap(namespace: &Namespace) -> u8 {
    if namespace.supports_reservations { RESCAP_ALL } else { 0 }
}

fn describe(namespace: &Namespace, provisioning: Provisioning) -> IdentifyNamespace {
    let lba = namespace.lba;
    let unit = blocks_0based(lba, STORE_BLOCK_BYTES);
    let mut id = IdentifyNamespace::zeroed();
    let blocks = U64::new(namespace.blocks);
    id.nsze = blocks;
    id.ncap = blocks;
    let (thin, allocated_bytes) = match provisioning {
        Provisioning::Full => (0, None),
        Provisioning::Thin { allocated_bytes } => (nsfeat::THIN, allocated_bytes),
    };
    id.nsfeat = nsfeat::OPTPERF | nsfeat::NSABP | thin;
    // Both fields are zero on an inaccessible path (NVM Command Set 1.0 §4.1.5.1).
    if namespace.ana_state != AnaState::Inaccessible {
        let allocated = allocated_bytes.map_or(namespace.blocks, |bytes| bytes >> lba.shift());
        id.nuse = U64::new(allocated.min(namespace.blocks));
        id.nvmcap = (u128::from(namespace.blocks) << lba.shift()).to_le_bytes();
    }
    id.nmic = NMIC_SHARED;
    id.rescap = rescap(namespace);
    id.dlfeat = dlfeat::READS_ZEROES | dlfeat::WRITE_ZEROES_DEALLOCATE;
    id.nawun = unit;
    id.nawupf = unit;
    id.nacwu = unit;
    id.nabsn = unit;
    id.nabspf = unit;
    id.npwg = unit;
    id.npwa = unit;
    id.npdg = unit;
    id.npda = unit;
    id.nows = blocks_0based(lba, limits::SLICE_BYTES);
    id.anagrpid = U32::new(namespace.ana_group);
    id.nguid = namespace.nguid.0;
    if let Some(format) = id.lbaf.first_mut() {
        *format = LbaFormat::new(lba.shift() as u8);
    }
    let name = namespace.name.as_deref().unwrap_or_default();
    for (field, byte) in id.vs.iter_mut().zip(name.bytes()) {
        *field = byte;
    }
    id
}

impl Controller {
    /// CNS 00h: all zeroes for an inactive NSID. FFFFFFFFh is invalid without Namespace Management.
    pub(super) fn identify_namespace(&self, nsid: Nsid) -> Result<Vec<u8>, Status> {
        self.namespace_structure(nsid, |namespace| {
            let mut id = describe(namespace, self.health.provisioning(nsid));
            id.nsattr = self.nsattr();
            id
        })
    }

    fn nsattr(&self) -> u8 {
        match self.shared.permission {
            Permission::ReadWrite => 0,
            Permission::ReadOnly => NSATTR_WRITE_PROTECTED,
        }
    }

    /// CNS 05h: no protection information, no extended formats.
    pub(super) fn identify_nvm_namespace(&self, nsid: Nsid) -> Result<Vec<u8>, Status> {
        self.namespace_structure(nsid, |_| IdentifyNvmNamespace::zeroed())
    }

    /// CNS 08h.
    pub(super) fn identify_independent(&self, nsid: Nsid) -> Result<Vec<u8>, Status> {
        self.namespace_structure(nsid, |namespace| {
            let mut id = IdentifyIndependentNamespace::zeroed();
            id.nsfeat = if namespace.backend.volatile_cache { 0 } else { NSFEAT_NO_WRITE_CACHE };
            id.nmic = NMIC_SHARED;
            id.rescap = rescap(namespace);
            id.anagrpid = U32::new(namespace.ana_group);
            id.nsattr = self.nsattr();
            id.nstat = NSTAT_NRDY;
            id
        })
    }

    fn namespace_structure<T: Wire>(
        &self,
        nsid: Nsid,
        describe: impl FnOnce(&Namespace) -> T,
    ) -> Result<Vec<u8>, Status> {
        match self.namespace(nsid) {
            Some(namespace) => Ok(describe(&namespace).bytes().to_vec()),
            None if is_within_nn(nsid) => Ok(vec![0; T::SIZE]),
            None => Err(Status::INVALID_NAMESPACE_OR_FORMAT),
        }
    }

    /// CNS 03h. EUI64 is left out: it would need an OUI (NVME N2).
    pub(super) fn identify_descriptors(&self, nsid: Nsid) -> Result<Vec<u8>, Status> {
        let namespace = self.active_namespace(nsid)?;
        let list = NsIdWriter::default()
            .with(NsIdDescriptor::Nguid(namespace.nguid))
            .with(NsIdDescriptor::Uuid(*namespace.uuid.as_bytes()))
            .with(NsIdDescriptor::csi(Csi::Nvm));
        Ok(list.finish().to_vec())
    }
}
