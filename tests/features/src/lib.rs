//! Makes the tests of one package use the same build of each dependency as those of the whole workspace.
//!
//! Cargo enables only the features that the selected packages need, and compiles a dependency again for each set of
//! features. This empty crate depends on every external crate, and is a dev-dependency of every package.
