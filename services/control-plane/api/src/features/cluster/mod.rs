//! Creating, joining and recovering a cluster, and the service that its members call on each other.

mod member;
mod service;
mod stored_clusters;
