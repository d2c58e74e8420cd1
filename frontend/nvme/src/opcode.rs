//! Admin, NVM and Fabrics opcodes and their data directions.

use crate::wire::coded;

/// Opcode of all Fabrics commands; FCTYPE selects the command (NVMe Base 2.0 §6).
pub const FABRICS: u8 = 0x7F;

/// Data transfer direction: bits 1:0 of an opcode or FCTYPE (NVMe Base 2.0 figure 91).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DataDirection {
    /// No data.
    None,
    HostToController,
    ControllerToHost,
    /// Both directions; not used by any supported command.
    Bidirectional,
}

impl DataDirection {
    /// Decodes the low two bits of an opcode or FCTYPE.
    #[must_use]
    pub const fn of(code: u8) -> DataDirection {
        match code & 0b11 {
            0 => DataDirection::None,
            1 => DataDirection::HostToController,
            2 => DataDirection::ControllerToHost,
            _ => DataDirection::Bidirectional,
        }
    }
}

coded! {
    /// Admin commands (NVMe Base 2.0 figure 138).
    AdminOpcode: u8, "opcode" {
        /// Delete I/O Submission Queue; not over Fabrics.
        DeleteSq = 0x00,
        /// Create I/O Submission Queue; not over Fabrics.
        CreateSq = 0x01,
        GetLogPage = 0x02,
        /// Delete I/O Completion Queue; not over Fabrics.
        DeleteCq = 0x04,
        /// Create I/O Completion Queue; not over Fabrics.
        CreateCq = 0x05,
        Identify = 0x06,
        Abort = 0x08,
        SetFeatures = 0x09,
        GetFeatures = 0x0A,
        /// Asynchronous Event Request.
        AsyncEventRequest = 0x0C,
        NamespaceManagement = 0x0D,
        FirmwareCommit = 0x10,
        /// Firmware Image Download.
        FirmwareDownload = 0x11,
        DeviceSelfTest = 0x14,
        NamespaceAttachment = 0x15,
        KeepAlive = 0x18,
        DirectiveSend = 0x19,
        DirectiveReceive = 0x1A,
        VirtualizationManagement = 0x1C,
        /// NVMe-MI Send.
        MiSend = 0x1D,
        /// NVMe-MI Receive.
        MiReceive = 0x1E,
        CapacityManagement = 0x20,
        DiscoveryInformationManagement = 0x21,
        Lockdown = 0x24,
        /// Doorbell Buffer Config; not over Fabrics.
        DoorbellBufferConfig = 0x7C,
        /// Fabrics command.
        Fabrics = 0x7F,
        FormatNvm = 0x80,
        SecuritySend = 0x81,
        SecurityReceive = 0x82,
        Sanitize = 0x84,
        GetLbaStatus = 0x86,
    }
}

coded! {
    /// I/O commands of the NVM command set (NVM Command Set 1.0 figure 16).
    NvmOpcode: u8, "opcode" {
        Flush = 0x00,
        Write = 0x01,
        Read = 0x02,
        WriteUncorrectable = 0x04,
        Compare = 0x05,
        WriteZeroes = 0x08,
        DatasetManagement = 0x09,
        Verify = 0x0C,
        ReservationRegister = 0x0D,
        ReservationReport = 0x0E,
        ReservationAcquire = 0x11,
        /// I/O Management Receive.
        IoManagementReceive = 0x12,
        ReservationRelease = 0x15,
        Copy = 0x19,
        /// I/O Management Send.
        IoManagementSend = 0x1D,
        /// Fabrics command.
        Fabrics = 0x7F,
    }
}

coded! {
    /// FCTYPE: Fabrics commands (NVMe Base 2.0 figure 376).
    FabricsType: u8, "FCTYPE" {
        PropertySet = 0x00,
        Connect = 0x01,
        PropertyGet = 0x04,
        AuthenticationSend = 0x05,
        AuthenticationReceive = 0x06,
        Disconnect = 0x08,
    }
}

coded! {
    /// Command set identifier (NVMe Base 2.0 figure 274).
    Csi: u8, "CSI" {
        /// NVM command set.
        Nvm = 0x00,
        /// Key value command set.
        KeyValue = 0x01,
        /// Zoned namespace command set.
        Zoned = 0x02,
    }
}

impl AdminOpcode {
    /// Returns the data transfer direction.
    #[must_use]
    pub const fn direction(self) -> DataDirection {
        DataDirection::of(self.code())
    }
}

impl NvmOpcode {
    /// Returns the data transfer direction.
    #[must_use]
    pub const fn direction(self) -> DataDirection {
        DataDirection::of(self.code())
    }
}

impl FabricsType {
    /// Returns the data transfer direction.
    #[must_use]
    pub const fn direction(self) -> DataDirection {
        DataDirection::of(self.code())
    }
}
