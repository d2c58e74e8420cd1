//! Recognizes that this node was restored from an image of its devices and its state directory (PROTOCOL R40).
//!
//! Such an image is consistent in itself, so only other nodes can know that it is old. Each node counts its progress in
//! a *mark*, stores that, and only then sends it to the others, which store it too. A peer that holds a mark which the
//! node has not reached therefore proves a rollback, and no crash can look like one.
//!
//! | module | contents |
//! |---|---|
//! | `detector` | the exchange of marks, and the consequences of a rollback |
//! | `image` | what the control plane must know about the contents of an image |
//! | `record` | what a node stores, and the comparison |

pub(crate) mod detector;
mod image;
mod record;
