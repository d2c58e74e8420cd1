//! What Ashlar's command-line programs share: access to the management API, errors with exit codes, and output.
//!
//! | module | contents |
//! |---|---|
//! | [`api`], [`contexts`] | selection of the API endpoint, and blocking calls with a timeout |
//! | [`reconnecting`] | asynchronous calls for programs that keep running |
//! | [`requests`], [`credentials`], [`devices`] | requests that several commands make |
//! | [`project`], [`naming`] | the selected project, and how the names of volumes are spelled |
//! | [`describe`], [`display`] | the wording of states, settings and times |
//! | [`confirm`] | the question before a destructive change |
//! | [`exit`] | error messages and exit codes |
//! | [`output`], [`progress`] | tables, JSON, YAML and progress bars |
//! | [`units`], [`stdio`] | sizes, counts, durations and file names in arguments |
//! | [`image_format`], [`image_probe`] | what the name and the signatures of a disk image tell about it |

pub mod api;
pub mod confirm;
pub mod contexts;
pub mod credentials;
pub mod describe;
pub mod devices;
pub mod display;
pub mod exit;
pub mod image_format;
pub mod image_probe;
pub mod naming;
pub mod output;
pub mod progress;
pub mod project;
pub mod reconnecting;
pub mod requests;
pub mod stdio;
pub mod units;
