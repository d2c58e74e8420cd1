//! The project that this process has selected for its calls (CONTROL C69).

use std::env;
use std::sync::OnceLock;

use ashlar_proto::names::Name;

use crate::exit::{Failure, Outcome};

static SELECTED: OnceLock<Name> = OnceLock::new();

/// Selects a project for all calls of this process: that of `--project`, or else that of `ASHLAR_PROJECT`, if any.
pub fn select(option: Option<&Name>) -> Outcome {
    let variable = env::var_os("ASHLAR_PROJECT").filter(|value| !value.is_empty());
    let project = match (option, variable) {
        (Some(project), _) => project.clone(),
        (None, Some(text)) => Name::parse(&text.to_string_lossy())
            .map_err(|error| Failure::usage("reading ASHLAR_PROJECT", error))?,
        (None, None) => return Ok(()),
    };
    SELECTED.get_or_init(|| project);
    Ok(())
}

/// Returns the project that [`select`] has found.
pub fn selected() -> Option<&'static Name> {
    SELECTED.get()
}
