//! A member of the control plane at work: its thread, its connections to the others, and the part of the management API
//! that is about members (design §8).
//!
//! What a member decides and promises is in `ashlar-control`, which has no clock, thread, file or socket. This
//! crate has them. On which disk a member lives is for its owner to say ([`Settings::open`]).
//!
//! | module | what |
//! |---|---|
//! | [`plane`] | a node's part in the control plane: none, joining, a member, or one that failed |
//! | `record` | what a node remembers of its membership |
//! | `mark` | how far it was, in case that an older folder takes its place |
//! | `seat` | the thread that owns the member |
//! | `peers` | connections to other members, with a queue for each kind of message |
//! | `wire` | messages between members, as they travel |
//! | [`recovery`] | a control plane goes on that was lost |
//! | [`figures`] | what metrics tell |
//! | `living` | whether one lives that is said to be lost |
//! | `leader` | what only the leader can do, from anywhere |
//! | `trust` | by what members know each other |
//! | `dial`, `channels` | connections to other nodes |
//! | [`access`] | who comes over the network, and who manages the cluster there |
//! | [`roles`] | what they may call |
//! | `clock` | what time it is |
//! | `address` | a member that has moved |
//! | `promotion` | learners get a vote |
//! | `appointing` | volumes get a node that serves them |
//! | `rebuilding` | what a node or a device had that stays away goes to others |
//! | [`devices`] | devices leave their pools |
//! | `operations` | long work, as it can be seen |
//! | [`volumes`] | volumes are made and deleted |
//! | [`changing`] | what is wanted of them changes |
//! | `registration` | what a node tells the cluster of itself |
//! | [`api`] | the parts of the management API that are about the cluster, and `MemberService` |
//! | [`listener`], [`links`] | connections, up to a limit, and those between data cores |

pub mod access;
pub mod api;
pub mod changing;
pub mod devices;
pub mod figures;
pub mod links;
pub mod listener;
pub mod plane;
pub mod recovery;
pub mod roles;
pub mod volumes;

mod address;
mod appointing;
mod channels;
mod clock;
mod dial;
mod leader;
mod living;
mod mark;
mod operations;
mod peers;
mod promotion;
mod rebuilding;
mod record;
mod registration;
mod seat;
mod trust;
mod wire;

pub use dial::connect_to_join;
pub use leader::MEMBER;
pub use mark::forbid_older;
pub use plane::{ControlPlane, Disk, PlaneError, Settings};
pub use registration::{DeviceFacts, NodeFacts, PoolFacts};
pub use seat::AskError;
