//! The command that records how conditions and incidents have changed.

use serde::{Deserialize, Serialize};

use super::incident_record::{IncidentKey, IncidentRecord};
use super::key::ConditionKey;

/// The changes of health that have lasted long enough to be recorded (CONTROL C16, C88).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HealthChanges {
    /// Incidents that have begun, worsened or ended. New ones are in the order of their IDs.
    pub incidents: Vec<(IncidentKey, IncidentRecord)>,
    /// New conditions and their causes.
    pub raised: Vec<(ConditionKey, String)>,
    /// Conditions that have ended.
    pub cleared: Vec<ConditionKey>,
}
