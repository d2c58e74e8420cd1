//! What a drive reports about itself.

/// The identity and health of a drive.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DriveInfo {
    pub model: String,
    /// Serial number, or empty if it is unknown.
    pub serial: String,
    /// `None` unless it is an NVMe drive and the process has `CAP_SYS_ADMIN`.
    pub smart: Option<Smart>,
    /// The index of an NVMe format with 4 KiB sectors and no metadata, if the drive has one but uses smaller sectors.
    pub format_4k: Option<u8>,
}

/// Fields of the SMART / Health Information log (NVMe Base 2.0 §5.16.1.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Smart {
    /// The Critical Warning bits.
    pub critical_warning: u8,
    /// Composite temperature in degrees Celsius.
    pub temperature_celsius: i32,
    /// Remaining spare capacity in percent.
    pub spare_percent: u8,
    /// The used part of the rated endurance in percent. It can exceed 100.
    pub wear_percent: u8,
    /// Unrecovered data integrity errors in the drive's lifetime.
    pub media_errors: u64,
}

/// The meanings of the Critical Warning bits, from bit 0.
const WARNINGS: [&str; 5] = [
    "spare capacity is below its threshold",
    "temperature is outside its limits",
    "reliability is degraded",
    "media are read-only",
    "power-loss protection has failed",
];

impl Smart {
    /// Returns whether the drive has a defect, as opposed to being merely hot or old.
    pub fn is_failing(&self) -> bool {
        // Many drives report degraded reliability just because they have reached their rated endurance.
        let is_only_worn = self.wear_percent >= 100 && self.media_errors == 0;
        let defects = if is_only_worn { 0b1_1001 } else { 0b1_1101 };
        self.critical_warning & defects != 0
    }

    /// Returns whether a power cut can lose writes that the drive has reported as durable.
    pub fn has_failed_backup(&self) -> bool {
        self.critical_warning & 0b1_0000 != 0
    }

    /// Describes each problem.
    pub fn warnings(&self) -> Vec<&'static str> {
        let mut warnings = Vec::new();
        for (bit, text) in WARNINGS.into_iter().enumerate() {
            if self.critical_warning & (1 << bit) != 0 {
                warnings.push(text);
            }
        }
        if self.wear_percent >= 100 {
            warnings.push("rated endurance is used up");
        }
        warnings
    }
}

#[cfg(test)]
#[test]
fn degraded_reliability_is_a_defect_unless_wear_alone_explains_it() {
    let worn = Smart { critical_warning: 0b100, wear_percent: 100, ..Smart::default() };
    assert!(!worn.is_failing());
    assert_eq!(worn.warnings(), ["reliability is degraded", "rated endurance is used up"]);
    assert!(Smart { media_errors: 1, ..worn }.is_failing());
    assert!(Smart { wear_percent: 99, ..worn }.is_failing());
    assert!(Smart { critical_warning: 0b101, ..worn }.is_failing(), "it has run out of spare capacity");
}
