//! The lint rules, and their violations.

use std::fmt;

/// A rule violation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    pub rule: Rule,
    /// The file, relative to the repository.
    pub path: String,
    /// The 1-based line number, or 0 for the whole file.
    pub line: usize,
    /// The problem and its remedy.
    pub message: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}: {} ({:?})", self.path, self.line, self.message, self.rule)
    }
}

/// A lint rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// A line exceeds the column limit.
    LongLine,
    /// A file exceeds the line limit.
    LongFile,
    /// A function exceeds the line limit.
    LongFunction,
    /// One statement binds or assigns several unrelated values through a tuple.
    PackedAssignment,
    /// A function takes several parameters as one tuple pattern.
    PackedParameters,
    /// A filter whose predicate ignores its argument stands in for an `if`.
    FilterAsCondition,
    /// A Rust file does not start with a `//!` comment.
    MissingModuleDoc,
    /// Code contains a marker for unfinished work.
    Marker,
    /// Unsafe code appears outside the reactor.
    Unsafe,
    /// A file or module has a generic name.
    VagueName,
    /// A file contains a machine-specific path.
    MachinePath,
    /// A deterministic crate uses I/O, time or randomness directly instead of through `ashlar-io`.
    ForbiddenApi,
    /// A Rust file is not part of any crate.
    DeadFile,
    /// A crate has a dependency that the architecture does not allow.
    Layering,
    /// A crate does not inherit the workspace lints.
    Lints,
    /// The README does not mention a required command.
    Readme,
    /// A Markdown link points to a missing file or heading.
    BrokenLink,
    /// A rule or decision is cited by a number that no design page defines.
    Citation,
}
