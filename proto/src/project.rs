//! How clients select a project and name its volumes (CONTROL C65).

/// The request header with which a caller selects a project.
pub const PROJECT_HEADER: &str = "ashlar-project";

/// The project that always exists.
pub const DEFAULT_PROJECT: &str = "default";
