//! Namespace isolation in the router (INV-TENANT).

mod budget;
mod fleets;
pub(crate) mod partition_names;

pub(crate) use self::budget::{NamespaceBudget, NamespacePermit};
pub(crate) use self::fleets::Fleets;
