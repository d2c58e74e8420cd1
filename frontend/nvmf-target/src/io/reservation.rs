//! The reservation commands (NVME N26).

use ashlar_backend::{Backend, ByteRange, ReadData};
use ashlar_nvme::Status;
use ashlar_nvme::reservation::{Change, ChangeOpcode};
use ashlar_reactor::IoBuf;

use super::namespace::NamespaceCore;
use super::port::DataPort;
use super::slices::slices;
use crate::backend::ReservationStore;
use crate::limits::SLICE_BYTES;

/// Executes Reservation Register, Acquire or Release.
pub(super) async fn change<B: Backend + ReservationStore, P: DataPort>(
    namespace: &NamespaceCore<B>,
    opcode: ChangeOpcode,
    cdw10: u32,
    data_bytes: u8,
    port: &P,
) -> Result<(), Status> {
    // The data may be in a receive buffer, which must not be held while the change is stored.
    let change = {
        let data = port.fetch(0, data_bytes.into()).await?;
        Change::decode(opcode, cdw10, &data)?
    };
    namespace.backend().change_reservations(*port.issuer(), change).await
}

/// Executes Reservation Report. The data is truncated or zero-filled to `bytes`.
pub(super) async fn report<B: Backend + ReservationStore, P: DataPort>(
    namespace: &NamespaceCore<B>,
    bytes: u32,
    port: &P,
) -> Result<(), Status> {
    let mut status = namespace.backend().reservations().await?.encode_status();
    status.truncate(bytes as usize);
    let mut buffer = IoBuf::heap(status.len());
    buffer.copy_from_slice(&status);
    let len = status.len() as u32;
    port.deliver(0, len, ReadData::Buffer(buffer)).await?;
    let rest = ByteRange { offset: len.into(), len: (bytes - len).into() };
    for (_, slice) in slices(rest, SLICE_BYTES.into()) {
        port.deliver(slice.offset as u32, slice.len as u32, ReadData::Zeroes).await?;
    }
    Ok(())
}
