//! Validation of request fields.

use tonic::Status;

/// A request field that can be missing.
pub(crate) trait Field {
    /// The field's value if it is present.
    type Value;

    fn present(self) -> Option<Self::Value>;
}

impl<T> Field for Option<T> {
    type Value = T;

    fn present(self) -> Option<T> {
        self
    }
}

impl Field for &str {
    type Value = Self;

    fn present(self) -> Option<Self> {
        (!self.is_empty()).then_some(self)
    }
}

impl<'a> Field for &'a String {
    type Value = &'a str;

    fn present(self) -> Option<&'a str> {
        self.as_str().present()
    }
}

/// Returns a field's value, or `INVALID_ARGUMENT` if it is missing. Call this first, because a missing field takes
/// precedence over an unknown volume.
pub(crate) fn required<F: Field>(name: &str, field: F) -> Result<F::Value, Status> {
    field.present().ok_or_else(|| Status::invalid_argument(format!("{name}: required field is missing")))
}

/// Returns a count, or `INVALID_ARGUMENT` if it is negative.
pub(crate) fn non_negative(name: &str, count: i32) -> Result<u32, Status> {
    u32::try_from(count).map_err(|_| Status::invalid_argument(format!("{name}: must not be negative")))
}
