//! The methods of [`Cluster`](super::Cluster), one file for each subject.

mod claims;
mod directory;
mod engines;
mod gateways;
mod health;
mod namespaces;
mod network;
mod nodes;
mod pins;
mod policy;
mod purges;
