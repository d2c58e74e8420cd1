//! Fused Compare-and-Write: pairing the two commands and executing them atomically.

use std::future::Future;

use ashlar_backend::{Backend, WriteData};
use ashlar_nvme::Status;
use ashlar_nvme::command::{FusedOperation, Sqe};
use ashlar_nvme::opcode::NvmOpcode;
use ashlar_nvme::reservation::CommandGroup;
use ashlar_reactor::spawn_join;

use super::check::{Request, check};
use super::compare::equal;
use super::execute::durability;
use super::gate;
use super::namespace::NamespaceCore;
use super::port::DataPort;
use super::status::error_status;
use crate::WriteCache;
use crate::inventory::Namespace;

/// Largest Compare-and-Write in bytes: one store block, which it may not straddle (NACWU; NVME N8).
pub const ATOMIC_BYTES: u64 = 4096;

/// A fused pair that passed [`check_fused`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FusedRequest {
    compare: Request,
    write: Request,
}

impl FusedRequest {
    /// Returns the Compare command of the pair.
    pub fn compare(&self) -> &Request {
        &self.compare
    }

    /// Returns the Write command of the pair.
    pub fn write(&self) -> &Request {
        &self.write
    }
}

/// The statuses of the two commands of a fused pair, which must be completed in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FusedStatus {
    pub first: Status,
    pub second: Status,
}

impl FusedStatus {
    pub const SUCCESS: Self = Self::both(Status::SUCCESS);

    pub const fn both(status: Status) -> Self {
        Self { first: status, second: status }
    }

    /// The first command fails with `status`, which aborts the second.
    pub const fn first_failed(status: Status) -> Self {
        Self { first: status, second: Status::ABORTED_FAILED_FUSED }
    }

    /// The second command fails with `status`, which aborts the first.
    pub const fn second_failed(status: Status) -> Self {
        Self { first: Status::ABORTED_FAILED_FUSED, second: status }
    }
}

/// Validates both commands of a pair, each given with the length of its SGL.
pub fn check_fused(
    first: &Sqe,
    first_bytes: u32,
    second: &Sqe,
    second_bytes: u32,
    namespace: &Namespace,
) -> Result<FusedRequest, FusedStatus> {
    // FUSES announces Compare and Write only; the ranges must be the same (NVM Command Set 1.0 §2.1.1).
    if first.opcode != NvmOpcode::Compare.code()
        || second.opcode != NvmOpcode::Write.code()
        || first.nsid != second.nsid
    {
        return Err(FusedStatus::both(Status::INVALID_FIELD));
    }
    let compare = check(first, namespace, first_bytes).map_err(FusedStatus::first_failed)?;
    let write = check(second, namespace, second_bytes).map_err(FusedStatus::second_failed)?;
    if compare.range != write.range {
        return Err(FusedStatus::both(Status::INVALID_FIELD));
    }
    let last = compare.range.end().saturating_sub(1);
    if compare.range.offset / ATOMIC_BYTES != last / ATOMIC_BYTES {
        return Err(FusedStatus::first_failed(Status::ATOMIC_WRITE_UNIT_EXCEEDED));
    }
    Ok(FusedRequest { compare, write })
}

/// Executes a fused pair: fetches the data of both commands, then compares and writes while overlapping writes on all
/// cores are excluded (`gate`). Once the data has arrived, the pair runs to completion even if the future is dropped.
pub async fn execute_fused<B: Backend, P: DataPort>(
    namespace: &NamespaceCore<B>,
    request: &FusedRequest,
    compare_port: &P,
    write_port: &P,
    cache: WriteCache,
) -> FusedStatus {
    Box::pin(fetch_and_run(namespace, request, compare_port, write_port, cache)).await
}

async fn fetch_and_run<B: Backend, P: DataPort>(
    namespace: &NamespaceCore<B>,
    request: &FusedRequest,
    compare_port: &P,
    write_port: &P,
    cache: WriteCache,
) -> FusedStatus {
    let range = request.write.range;
    if range.end() > namespace.bytes() {
        return FusedStatus::first_failed(Status::LBA_OUT_OF_RANGE);
    }
    let len = range.len as u32;
    let expected = match wait_unless_aborted(compare_port, write_port, compare_port.fetch(0, len)).await {
        Ok(Ok(data)) => data.into_buffer(),
        Ok(Err(status)) => return FusedStatus::first_failed(status),
        Err(statuses) => return statuses,
    };
    let new = match wait_unless_aborted(compare_port, write_port, write_port.fetch(0, len)).await {
        Ok(Ok(data)) => WriteData::<P::Lent>::Buffer(data.into_buffer()),
        Ok(Err(status)) => return FusedStatus::second_failed(status),
        Err(statuses) => return statuses,
    };
    let flush_first = request.compare.force_unit_access && namespace.volatile_cache();
    let durability = durability(namespace, &request.write, write_port, cache);
    let id = namespace.gate_id();
    let home = namespace.home();
    let owned_namespace = namespace.clone();
    let cancel = write_port.cancel_token().clone();
    let host = *write_port.issuer();
    let ticket = write_port.ticket();
    let pair = async move {
        if let Err(status) = owned_namespace.fence().check(&host, ticket, CommandGroup::Write) {
            return FusedStatus::second_failed(status);
        }
        let backend = owned_namespace.backend();
        if flush_first && let Err(error) = backend.flush().await {
            return FusedStatus::first_failed(error_status(error));
        }
        match backend.read(range, &cancel).await {
            Ok(stored) if equal(&stored, &expected) => {}
            Ok(_) => return FusedStatus::first_failed(Status::COMPARE_FAILURE),
            Err(error) => return FusedStatus::first_failed(error_status(error)),
        }
        match backend.write(range, new, durability, &cancel).await {
            Ok(()) => FusedStatus::SUCCESS,
            Err(error) => FusedStatus::second_failed(error_status(error)),
        }
    };
    let outcome = spawn_join(gate::run_exclusive(id, home, range, pair)).await;
    match outcome {
        Ok(Some(status)) => status,
        // A core is stopping.
        Ok(None) | Err(_) => FusedStatus::first_failed(Status::COMMAND_INTERRUPTED),
    }
}

/// Awaits `future` on behalf of both commands. Aborting either one fails both.
async fn wait_unless_aborted<P: DataPort, T>(
    compare: &P,
    write: &P,
    future: impl Future<Output = T>,
) -> Result<T, FusedStatus> {
    match compare.wait(write.wait(future)).await {
        Ok(Ok(output)) => Ok(output),
        Ok(Err(status)) => Err(FusedStatus::second_failed(status)),
        Err(status) => Err(FusedStatus::first_failed(status)),
    }
}

/// Matches adjacent fused commands of a queue into pairs (NVMe Base 2.0 §3.4.2).
#[derive(Debug)]
pub struct Pairing<T> {
    first: Option<T>,
}

/// The action to take when a command arrives.
#[derive(Debug, PartialEq, Eq)]
pub enum Arrival<T> {
    /// Not fused: start it.
    Single(T),
    /// The first command of a pair; it is held until the next command arrives.
    Pending,
    /// A complete pair: start both commands together.
    Pair(T, T),
    /// The held command was not followed by its second half and must be failed with [`Pairing::MISSING`].
    MissingSecond {
        /// The command to fail.
        first: T,
        /// The new command to start, or `None` if it begins another pair and is now held.
        then: Option<T>,
    },
    /// A second half without a first: fail it with [`Pairing::MISSING`].
    MissingFirst(T),
}

impl<T> Default for Pairing<T> {
    fn default() -> Self {
        Self { first: None }
    }
}

impl<T> Pairing<T> {
    /// Status of a half whose other half is missing: 0Ah.
    pub const MISSING: Status = Status::ABORTED_MISSING_FUSED;

    /// Processes the next command according to its FUSE field.
    pub fn arrive(&mut self, fused: FusedOperation, command: T) -> Arrival<T> {
        match (fused, self.first.take()) {
            (FusedOperation::Normal, None) => Arrival::Single(command),
            (FusedOperation::Normal, Some(first)) => Arrival::MissingSecond { first, then: Some(command) },
            (FusedOperation::First, pending) => {
                self.first = Some(command);
                match pending {
                    Some(first) => Arrival::MissingSecond { first, then: None },
                    None => Arrival::Pending,
                }
            }
            (FusedOperation::Second, Some(first)) => Arrival::Pair(first, command),
            (FusedOperation::Second, None) => Arrival::MissingFirst(command),
        }
    }

    /// Returns the command that is waiting for its second half, if any.
    pub fn pending(&self) -> Option<&T> {
        self.first.as_ref()
    }

    /// Removes the command that is waiting for its second half, for example when the queue closes.
    pub fn take_pending(&mut self) -> Option<T> {
        self.first.take()
    }
}

#[cfg(test)]
mod tests {
    use ashlar_backend::BackendInfo;
    use ashlar_nvme::ids::Nguid;
    use ashlar_nvme::nvm::{RwCommand, RwControl};
    use ashlar_nvme::sgl::DataPointer;
    use ashlar_nvme::{CommandId, Lba, Nsid};

    use super::*;
    use crate::inventory::{AnaState, LbaSize};

    const BLOCK: u32 = 4096;

    fn namespace(lba: LbaSize) -> Namespace {
        let backend = BackendInfo { bytes: 1 << 20, access_bytes: 512, volatile_cache: false };
        Namespace {
            nsid: Nsid(1),
            uuid: uuid::Uuid::from_u128(1),
            nguid: Nguid([1; 16]),
            name: None,
            lba,
            blocks: (1 << 20) >> lba.shift(),
            backend,
            ana_group: 1,
            ana_state: AnaState::Optimized,
            supports_reservations: false,
        }
    }

    fn half(opcode: NvmOpcode, slba: u64, nlb: u32) -> Sqe {
        let command = RwCommand { slba: Lba(slba), nlb, control: RwControl(0) };
        command.to_sqe(opcode, CommandId(1), Nsid(1), DataPointer::None)
    }

    fn pair_of(lba: LbaSize, slba: u64, nlb: u32) -> Result<FusedRequest, FusedStatus> {
        let bytes = nlb << lba.shift();
        let compare = half(NvmOpcode::Compare, slba, nlb);
        let write = half(NvmOpcode::Write, slba, nlb);
        check_fused(&compare, bytes, &write, bytes, &namespace(lba))
    }

    #[test]
    fn more_than_one_store_block_exceeds_the_atomic_unit() {
        let exceeded = Err(FusedStatus::first_failed(Status::ATOMIC_WRITE_UNIT_EXCEEDED));
        assert!(pair_of(LbaSize::B4096, 5, 1).is_ok());
        assert_eq!(pair_of(LbaSize::B4096, 5, 2), exceeded);
        assert!(pair_of(LbaSize::B512, 8, 8).is_ok());
        assert!(pair_of(LbaSize::B512, 15, 1).is_ok());
        assert_eq!(pair_of(LbaSize::B512, 15, 2), exceeded);
        assert_eq!(pair_of(LbaSize::B512, 8, 9), exceeded);
    }

    #[test]
    fn mismatched_pair_is_invalid_field() {
        let description = namespace(LbaSize::B4096);
        let compare = half(NvmOpcode::Compare, 1, 1);
        let mut other_namespace = half(NvmOpcode::Write, 1, 1);
        other_namespace.nsid = 2.into();
        let invalid = Err(FusedStatus::both(Status::INVALID_FIELD));
        for second in [half(NvmOpcode::Write, 2, 1), half(NvmOpcode::Read, 1, 1), other_namespace] {
            assert_eq!(check_fused(&compare, BLOCK, &second, BLOCK, &description), invalid);
        }
        let write = half(NvmOpcode::Write, 1, 1);
        assert_eq!(check_fused(&write, BLOCK, &write, BLOCK, &description), invalid);
    }

    #[test]
    fn invalid_half_fails_the_other_half() {
        let description = namespace(LbaSize::B4096);
        let compare = half(NvmOpcode::Compare, 1, 1);
        let write = half(NvmOpcode::Write, 1, 1);
        let beyond = half(NvmOpcode::Compare, 256, 1);
        assert_eq!(
            check_fused(&beyond, BLOCK, &write, BLOCK, &description),
            Err(FusedStatus::first_failed(Status::LBA_OUT_OF_RANGE))
        );
        assert_eq!(
            check_fused(&compare, BLOCK, &write, 512, &description),
            Err(FusedStatus::second_failed(Status::DATA_SGL_LENGTH_INVALID))
        );
    }

    #[test]
    fn adjacent_halves_make_a_pair() {
        let mut pairing = Pairing::default();
        assert_eq!(pairing.arrive(FusedOperation::Normal, 1), Arrival::Single(1));
        assert_eq!(pairing.arrive(FusedOperation::First, 2), Arrival::Pending);
        assert_eq!(pairing.arrive(FusedOperation::Second, 3), Arrival::Pair(2, 3));
        assert_eq!(pairing.take_pending(), None);
    }

    #[test]
    fn missing_half_is_detected_in_any_order() {
        let mut pairing = Pairing::default();
        assert_eq!(pairing.arrive(FusedOperation::Second, 1), Arrival::MissingFirst(1));
        assert_eq!(pairing.arrive(FusedOperation::First, 2), Arrival::Pending);
        assert_eq!(pairing.arrive(FusedOperation::First, 3), Arrival::MissingSecond { first: 2, then: None });
        assert_eq!(
            pairing.arrive(FusedOperation::Normal, 4),
            Arrival::MissingSecond { first: 3, then: Some(4) }
        );
        assert_eq!(pairing.arrive(FusedOperation::Second, 5), Arrival::MissingFirst(5));
        assert_eq!(pairing.arrive(FusedOperation::First, 6), Arrival::Pending);
        assert_eq!(pairing.take_pending(), Some(6));
        assert_eq!(Pairing::<u8>::MISSING.code(), 0x0A);
    }
}
