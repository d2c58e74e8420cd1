//! Creates volumes: empty ones, clones and imports.
//!
//! `volume create` takes two steps. [`spec::validate_create`] converts the API request, and [`execute`](crate::execute)
//! has the control plane place the replicas and commits one command. An update takes the same path, from
//! [`spec::validate_update`]. A clone or an import is also one such command, followed or preceded by the steps that
//! provide its data.
//!
//! | module | contents |
//! |---|---|
//! | [`spec`] | validating the settings of a volume, and converting them from and to their API form |
//! | `copies` | the settings of a volume that gets the data of another |
//! | `clones` | clones and reverts |
//! | `images` | imports and exports |

mod clones;
pub(crate) mod copies;
mod images;
pub mod spec;

pub use self::clones::{CreatedClone, create_clone, revert};
pub use self::images::{export_image, import_image};
