//! Get and Set Features, by FID (NVMe Base 2.0 §5.15, §5.27). No feature is saveable.

use ashlar_nvme::admin::{GetFeaturesCommand, SetFeaturesCommand};
use ashlar_nvme::event::AsyncEvent;
use ashlar_nvme::feature::{
    Arbitration, AsyncEventConfig, ErrorRecovery, FeatureId, HostBehaviorSupport, HostIdentifierDw11,
    NumberOfQueues, PowerManagement, Select, SupportedCapabilities, TemperatureThreshold, VolatileWriteCache,
    WriteAtomicity,
};
use ashlar_nvme::ids::Nsid;
use ashlar_nvme::log::FeatureEffectsLog;
use ashlar_nvme::log::effects::FeatureEffects;
use ashlar_nvme::{HostId, Sqe, Status, Wire};

use super::feature_values::Features;
use super::keep_alive::granted_ms;
use super::reply::{CommandOutput, expect_length};
use super::{Controller, ControllerKind, ReportedCache};
use crate::{WriteCache, limits};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    Controller,
    Namespace,
}

/// Whether hosts may change a feature.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Changeability {
    Allowed,
    Never,
}

struct SupportedFeature {
    fid: FeatureId,
    scope: Scope,
    changeability: Changeability,
}

const fn feature(fid: FeatureId, scope: Scope, changeability: Changeability) -> SupportedFeature {
    SupportedFeature { fid, scope, changeability }
}

/// Features of I/O controllers. Interrupt features do not apply to Fabrics.
const IO_FEATURES: &[SupportedFeature] = &[
    feature(FeatureId::Arbitration, Scope::Controller, Changeability::Allowed),
    feature(FeatureId::PowerManagement, Scope::Controller, Changeability::Allowed),
    feature(FeatureId::TemperatureThreshold, Scope::Controller, Changeability::Allowed),
    feature(FeatureId::ErrorRecovery, Scope::Namespace, Changeability::Allowed),
    feature(FeatureId::VolatileWriteCache, Scope::Controller, Changeability::Allowed),
    feature(FeatureId::NumberOfQueues, Scope::Controller, Changeability::Allowed),
    feature(FeatureId::WriteAtomicity, Scope::Controller, Changeability::Allowed),
    feature(FeatureId::AsyncEventConfiguration, Scope::Controller, Changeability::Allowed),
    feature(FeatureId::KeepAliveTimer, Scope::Controller, Changeability::Allowed),
    feature(FeatureId::HostBehaviorSupport, Scope::Controller, Changeability::Allowed),
    feature(FeatureId::ReservationNotificationMask, Scope::Namespace, Changeability::Allowed),
    feature(FeatureId::ReservationPersistence, Scope::Namespace, Changeability::Allowed),
    feature(FeatureId::HostIdentifier, Scope::Controller, Changeability::Never),
];

const DISCOVERY_FEATURES: &[SupportedFeature] = &[
    feature(FeatureId::AsyncEventConfiguration, Scope::Controller, Changeability::Allowed),
    feature(FeatureId::KeepAliveTimer, Scope::Controller, Changeability::Allowed),
    feature(FeatureId::HostIdentifier, Scope::Controller, Changeability::Never),
];

/// Bits of the scope field of the feature effects log (NVMe Base 2.0 figure 262).
const FSP_NAMESPACE: u16 = 1 << 0;
const FSP_CONTROLLER: u16 = 1 << 1;

/// TMPSEL value for all sensors; valid only in Set Features.
const TMPSEL_ALL: u8 = 0xF;

/// TMPSEL value for the composite temperature.
const TMPSEL_COMPOSITE: u8 = 0;

/// THSEL values for the over and under temperature thresholds.
const THSEL_OVER: u8 = 0;
const THSEL_UNDER: u8 = 1;

/// Reserved queue count; requesting it is an error.
const QUEUES_RESERVED: u16 = 0xFFFF;

/// Returns the optional asynchronous events that a controller supports (OAES, NVME N2).
pub(super) fn optional_events(kind: ControllerKind) -> AsyncEventConfig {
    match kind {
        ControllerKind::Io => AsyncEventConfig(0).with_namespace_attribute(true).with_ana_change(true),
        ControllerKind::Discovery => AsyncEventConfig(0).with_discovery_change(true),
    }
}

impl Controller {
    /// Looks up a supported feature. Volatile Write Cache is supported only if VWC was reported, and the reservation
    /// features only if a namespace supports reservations.
    fn feature(&self, fid: u8) -> Result<&'static SupportedFeature, Status> {
        let fid = FeatureId::try_from(fid).map_err(|_| Status::INVALID_FIELD)?;
        if fid == FeatureId::VolatileWriteCache && self.reported_cache == ReportedCache::Absent {
            return Err(Status::INVALID_FIELD);
        }
        if matches!(fid, FeatureId::ReservationNotificationMask | FeatureId::ReservationPersistence)
            && !self.supports_reservations()
        {
            return Err(Status::INVALID_FIELD);
        }
        let table = match self.shared.kind {
            ControllerKind::Io => IO_FEATURES,
            ControllerKind::Discovery => DISCOVERY_FEATURES,
        };
        table.iter().find(|feature| feature.fid == fid).ok_or(Status::INVALID_FIELD)
    }

    pub(super) async fn get_features(&self, sqe: &Sqe) -> Result<CommandOutput, Status> {
        let command = GetFeaturesCommand::from_sqe(sqe);
        let feature = self.feature(command.fid)?;
        let select = Select::try_from(command.sel).map_err(|_| Status::INVALID_FIELD)?;
        if feature.fid == FeatureId::ReservationPersistence && select == Select::Current {
            expect_length(sqe, 0)?;
            self.check_reservable(sqe.namespace())?;
            let ptpl = self.persistence.get(sqe.namespace()).await?;
            return Ok(CommandOutput::dw0(u32::from(ptpl)));
        }
        let defaults;
        let current;
        let values = match select {
            Select::Current => {
                current = self.features.borrow();
                &*current
            }
            // The saved value of a non-saveable feature is its default (NVMe Base 2.0 §5.15).
            Select::Default | Select::Saved => {
                defaults = Features::default();
                &defaults
            }
            Select::SupportedCapabilities => {
                expect_length(sqe, 0)?;
                let capabilities = SupportedCapabilities(0)
                    .with_namespace_specific(feature.scope == Scope::Namespace)
                    .with_changeable(feature.changeability == Changeability::Allowed);
                return Ok(CommandOutput::dw0(capabilities.0));
            }
        };
        match feature.fid {
            FeatureId::HostBehaviorSupport => {
                expect_length(sqe, HostBehaviorSupport::SIZE as u64)?;
                Ok(CommandOutput::data(values.host_behavior.bytes().to_vec()))
            }
            FeatureId::HostIdentifier => {
                // Over Fabrics only the 128-bit form exists.
                if !HostIdentifierDw11(command.cdw11).exhid() {
                    return Err(Status::INVALID_FIELD);
                }
                expect_length(sqe, size_of::<HostId>() as u64)?;
                Ok(CommandOutput::data(self.shared.host_id.0.to_vec()))
            }
            fid => {
                let value = self.feature_value(fid, select, values, sqe.namespace(), command.cdw11)?;
                expect_length(sqe, 0)?;
                Ok(CommandOutput::dw0(value))
            }
        }
    }

    fn feature_value(
        &self,
        fid: FeatureId,
        select: Select,
        values: &Features,
        nsid: Nsid,
        cdw11: u32,
    ) -> Result<u32, Status> {
        match fid {
            FeatureId::Arbitration => Ok(values.arbitration.0),
            FeatureId::PowerManagement => Ok(values.power.0),
            FeatureId::TemperatureThreshold => {
                let requested = TemperatureThreshold(cdw11);
                // Only the composite temperature exists.
                match (requested.tmpsel(), requested.thsel()) {
                    (TMPSEL_COMPOSITE, THSEL_OVER) => Ok(u32::from(values.over_temperature)),
                    (TMPSEL_COMPOSITE, THSEL_UNDER) => Ok(u32::from(values.under_temperature)),
                    _ => Err(Status::INVALID_FIELD),
                }
            }
            FeatureId::ErrorRecovery => {
                self.active_namespace(nsid)?;
                let tler = values.error_recovery.get(&nsid).copied().unwrap_or_default();
                Ok(ErrorRecovery(0).with_tler(tler).0)
            }
            FeatureId::VolatileWriteCache => {
                let enabled = select != Select::Current || self.shared.write_cache() == WriteCache::Enabled;
                Ok(VolatileWriteCache(0).with_wce(enabled).0)
            }
            FeatureId::NumberOfQueues => Ok(values.queues.0),
            FeatureId::WriteAtomicity => Ok(values.write_atomicity.0),
            FeatureId::AsyncEventConfiguration => Ok(values.async_events.0),
            FeatureId::ReservationNotificationMask => {
                self.check_reservable(nsid)?;
                Ok(values.notification_mask(nsid).0)
            }
            // The default. The current value comes from the backend.
            FeatureId::ReservationPersistence => self.check_reservable(nsid).map(|()| 0),
            FeatureId::KeepAliveTimer if select == Select::Current => Ok(self.kato_ms.get()),
            FeatureId::KeepAliveTimer => Ok(0),
            _ => Err(Status::INVALID_FIELD),
        }
    }

    pub(super) async fn set_features(&self, sqe: &Sqe, data: &[u8]) -> Result<CommandOutput, Status> {
        let command = SetFeaturesCommand::from_sqe(sqe);
        let feature = self.feature(command.fid)?;
        if feature.fid == FeatureId::HostIdentifier {
            // The host identifier is set by Connect (NVMe Base 2.0 §5.27.1.25).
            return Err(Status::COMMAND_SEQUENCE_ERROR);
        }
        if command.sv {
            return Err(Status::FEATURE_NOT_SAVEABLE);
        }
        let nsid = sqe.namespace();
        if feature.scope == Scope::Controller && nsid != Nsid::NONE && nsid != Nsid::BROADCAST {
            return Err(Status::FEATURE_NOT_NAMESPACE_SPECIFIC);
        }
        if feature.fid == FeatureId::HostBehaviorSupport {
            expect_length(sqe, HostBehaviorSupport::SIZE as u64)?;
            return self.set_host_behavior(data);
        }
        expect_length(sqe, 0)?;
        match feature.fid {
            FeatureId::ReservationNotificationMask => self.set_notification_mask(nsid, command.cdw11)?,
            FeatureId::ReservationPersistence => self.set_persistence(nsid, command.cdw11).await?,
            fid => return self.set_feature_value(fid, nsid, command.cdw11),
        }
        Ok(CommandOutput::default())
    }

    fn set_feature_value(&self, fid: FeatureId, nsid: Nsid, cdw11: u32) -> Result<CommandOutput, Status> {
        let mut features = self.features.borrow_mut();
        match fid {
            FeatureId::Arbitration => {
                features.arbitration = Arbitration(0).with_ab(Arbitration(cdw11).ab());
            }
            FeatureId::PowerManagement => {
                // NPSS is 0: there is only state 0.
                let requested = PowerManagement(cdw11);
                if requested.ps() != 0 {
                    return Err(Status::INVALID_FIELD);
                }
                features.power = PowerManagement(0).with_wh(requested.wh());
            }
            FeatureId::TemperatureThreshold => {
                let requested = TemperatureThreshold(cdw11);
                match (requested.tmpsel(), requested.thsel()) {
                    (TMPSEL_COMPOSITE | TMPSEL_ALL, THSEL_OVER) => {
                        features.over_temperature = requested.tmpth()
                    }
                    (TMPSEL_COMPOSITE | TMPSEL_ALL, THSEL_UNDER) => {
                        features.under_temperature = requested.tmpth()
                    }
                    _ => return Err(Status::INVALID_FIELD),
                }
            }
            FeatureId::ErrorRecovery => self.set_error_recovery(&mut features, nsid, ErrorRecovery(cdw11))?,
            FeatureId::VolatileWriteCache => {
                let is_enabled = VolatileWriteCache(cdw11).wce();
                let write_cache = if is_enabled { WriteCache::Enabled } else { WriteCache::Disabled };
                self.shared.set_write_cache(write_cache);
            }
            FeatureId::NumberOfQueues => {
                return self.set_number_of_queues(&mut features, NumberOfQueues(cdw11));
            }
            FeatureId::WriteAtomicity => {
                features.write_atomicity = WriteAtomicity(0).with_dn(WriteAtomicity(cdw11).dn());
            }
            FeatureId::AsyncEventConfiguration => {
                self.set_async_events(&mut features, AsyncEventConfig(cdw11))?;
            }
            FeatureId::KeepAliveTimer => self.kato_ms.set(granted_ms(cdw11)),
            _ => return Err(Status::FEATURE_NOT_CHANGEABLE),
        }
        Ok(CommandOutput::default())
    }

    fn set_error_recovery(
        &self,
        features: &mut Features,
        nsid: Nsid,
        requested: ErrorRecovery,
    ) -> Result<(), Status> {
        // NSFEAT DAE is 0: there is no error for deallocated blocks.
        if requested.dulbe() {
            return Err(Status::INVALID_FIELD);
        }
        if nsid == Nsid::BROADCAST {
            if let Some(subsystem) = self.subsystem() {
                for nsid in subsystem.namespaces.keys() {
                    features.error_recovery.insert(*nsid, requested.tler());
                }
            }
            return Ok(());
        }
        self.active_namespace(nsid)?;
        features.error_recovery.insert(nsid, requested.tler());
        Ok(())
    }

    fn set_number_of_queues(
        &self,
        features: &mut Features,
        requested: NumberOfQueues,
    ) -> Result<CommandOutput, Status> {
        if requested.nsq() == QUEUES_RESERVED || requested.ncq() == QUEUES_RESERVED {
            return Err(Status::INVALID_FIELD);
        }
        // Allowed only before the first I/O queue connects (NVMe Base 2.0 §5.27.1.7).
        if !self.io_queues.borrow().is_empty() {
            return Err(Status::COMMAND_SEQUENCE_ERROR);
        }
        let max_queues = limits::IO_QUEUES_MAX - 1;
        let granted = NumberOfQueues(0)
            .with_nsq(requested.nsq().min(max_queues))
            .with_ncq(requested.ncq().min(max_queues));
        features.queues = granted;
        Ok(CommandOutput::dw0(granted.0))
    }

    fn set_async_events(&self, features: &mut Features, requested: AsyncEventConfig) -> Result<(), Status> {
        // Reject notices that OAES does not advertise. Health warnings can be enabled but are never raised.
        let offered = match self.shared.kind {
            ControllerKind::Io => optional_events(ControllerKind::Io).with_smart(0xFF),
            ControllerKind::Discovery => optional_events(ControllerKind::Discovery),
        };
        if requested.0 & !offered.0 != 0 {
            return Err(Status::INVALID_FIELD);
        }
        let before = std::mem::replace(&mut features.async_events, requested);
        self.events.retain_enabled(requested);
        // Linux reads the ANA log, connects its queues and only then enables events, so report changes made in between.
        if requested.ana_change() && !before.ana_change() && self.ana.borrow().is_stale() {
            self.events.raise(AsyncEvent::AnaChange);
        }
        Ok(())
    }

    fn set_host_behavior(&self, data: &[u8]) -> Result<CommandOutput, Status> {
        let requested = HostBehaviorSupport::read_from(data).map_err(|_| Status::DATA_SGL_LENGTH_INVALID)?;
        if requested.acre > 1 || requested.etdas > 1 || requested.lbafee > 1 {
            return Err(Status::INVALID_FIELD);
        }
        let mut stored = HostBehaviorSupport::zeroed();
        stored.acre = requested.acre;
        stored.etdas = requested.etdas;
        stored.lbafee = requested.lbafee;
        self.features.borrow_mut().host_behavior = stored;
        Ok(CommandOutput::default())
    }

    /// Builds the Feature Identifiers Supported and Effects log (12h).
    pub(super) fn feature_effects(&self) -> FeatureEffectsLog {
        let mut log = FeatureEffectsLog::zeroed();
        for fid in FeatureId::ALL {
            if let Ok(feature) = self.feature(fid.code()) {
                let scope = match feature.scope {
                    Scope::Namespace => FSP_NAMESPACE,
                    Scope::Controller => FSP_CONTROLLER,
                };
                log.set(fid.code(), FeatureEffects(0).with_fsupp(true).with_fsp(scope));
            }
        }
        log
    }
}
