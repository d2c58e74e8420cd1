//! The transfer processes, through which `ashlard` accesses backup targets (BACKUP B13) and sends notifications.
//!
//! A target's replies are parsed by a large amount of code, and its file system can hang. Each target therefore has a
//! child process, which only stores and fetches objects. `ashlard` does not trust that process, and gives it neither
//! keys nor access to its own files.
//!
//! | module | runs in | contents |
//! |---|---|---|
//! | `supervisor` | `ashlard` | the processes of all targets, and when they start |
//! | `bucket` | `ashlard` | the operations of a target, and the checks of their replies |
//! | `process` | `ashlard` | starting, watching and ending one process |
//! | `protocol` | both | the messages and their limits |
//! | `worker` | the child | its main function |
//! | `notification` | the child | sending mail, and calling a webhook |
//! | `sandbox` | the child | its privileges, memory and files |
//! | `system_calls` | the child | its seccomp filter |

mod bucket;
mod notification;
mod process;
mod protocol;
mod sandbox;
mod supervisor;
mod system_calls;
#[cfg(test)]
mod tests;
mod worker;

pub use bucket::ProcessBucket;
pub use notification::{INSECURE_SCHEME, Letter, MailRoute, Notification, Route};
pub use process::Settings;
pub use supervisor::{Supervisor, TransferCounts, TransferStatus};
pub use worker::run_worker;
