//! Collects validation errors, so that one run reports all of them.

use std::ops::{Range, RangeInclusive};

use toml::Spanned;

use crate::error::Problem;
use crate::source_map::SourceMap;

/// After an error, validation continues with a placeholder value.
pub(super) struct Validator<'a> {
    source: SourceMap<'a>,
    problems: Vec<Problem>,
}

impl<'a> Validator<'a> {
    pub(super) fn new(source: SourceMap<'a>) -> Self {
        Self { source, problems: Vec::new() }
    }

    /// Returns `value` if no error was recorded, and otherwise the errors in line order.
    pub(super) fn finish<T>(mut self, value: T) -> Result<T, Vec<Problem>> {
        if self.problems.is_empty() {
            return Ok(value);
        }
        self.problems.sort();
        Err(self.problems)
    }

    /// Records an error at `span`.
    pub(super) fn reject(&mut self, span: Range<usize>, message: impl Into<String>) {
        self.problems.push(self.source.problem(span, message));
    }

    /// Returns the line number of `span`.
    pub(super) fn line(&self, span: Range<usize>) -> usize {
        self.source.line(span.start)
    }

    /// Validates an optional integer against a range. Returns `default` if it is absent, and the lower bound
    /// as a placeholder if it is invalid.
    pub(super) fn integer(
        &mut self,
        value: Option<&Spanned<i64>>,
        allowed: RangeInclusive<u32>,
        default: u32,
    ) -> u32 {
        let Some(value) = value else { return default };
        let number = *value.get_ref();
        if let Ok(valid) = u32::try_from(number)
            && allowed.contains(&valid)
        {
            return valid;
        }
        let (from, to) = allowed.into_inner();
        self.reject(value.span(), format!("{number} is invalid; expected {from} to {to}"));
        from
    }

    /// Returns the value of `result`, or records its error at `span`.
    pub(super) fn accept<T, E: ToString>(&mut self, span: Range<usize>, result: Result<T, E>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(error) => {
                self.reject(span, error.to_string());
                None
            }
        }
    }
}
