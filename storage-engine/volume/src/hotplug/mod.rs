//! Device hotplug: detaches failed devices and attaches new and returning ones (PROTOCOL R4, S18).
//!
//! Detaching drops every reference to a device. It can be locked again only after that, which guarantees that no old
//! I/O is in flight. A returning device is therefore opened exactly as at startup.
//!
//! | module | contents |
//! |---|---|
//! | `poller` | the task that checks the attached devices and looks for others |
//! | `attacher` | attaching and detaching a device |
//! | `growth` | extending a device whose disk has been enlarged |
//! | `recovery` | reconciling the contents of a newly opened device with the node state |

mod attacher;
mod growth;
mod poller;
mod recovery;

pub(crate) use attacher::Attacher;
pub(crate) use poller::DevicePoller;
pub(crate) use recovery::Recovery;
