//! A node's part in the cluster: joins it, takes the role that the cluster state assigns, and reports the node's state.
//!
//! | module | what it does |
//! |---|---|
//! | [`node`] | the node, from its start to its end |
//! | [`machine`] | what a node uses of its machine: network, files, clock |
//! | [`admission`] | whether this process may act as its member: it is no copy, and its disk has not gone back |
//! | `opening` | joins the cluster and opens the data |
//! | [`agent`] | the failover agent: the task that carries out the decisions of the rules |
//! | [`mesh`] | beats: the reports that the nodes exchange, and the confirmation of the primary |
//! | [`confirmer`] | asks a majority of voters whether this node is still the primary |
//! | [`schedule`] | switchovers at a given time |
//! | [`switchover`] | what operators do with the role of the primary |
//! | [`stop`] | whether an operator may stop this server |
//! | [`sync_list`], [`standby_stats`] | the primary's sync list, and statistics of the replication streams |
//! | [`upstream`] | what this node sends to other nodes: WAL and copies of its data |
//! | [`freshness`] | the maximum age of this node's data, for reads that limit it |
//! | [`identity`], [`promises`], [`damage`] | the data directory: its identity, the node's persistent promises, and damaged data |
//! | `distance` | adapts the time limits between nodes to `primary_timeout` |
//! | [`disk`] | measures the free space and keeps a reserve |
//! | `vanish` | notices a data directory that is no longer at its path |
//! | [`bootstrap`], [`join`], [`tags`] | creates a new cluster, joins an existing one, and copies a member's own settings into the cluster state |
//! | [`recovery`] | a node with restored data that belongs to no cluster yet, such as a standby that follows an archive |
//! | [`survivor`] | makes a new cluster of one node after a majority was lost |
//! | [`view`] | the state of node and cluster, as published for the services |

pub mod admission;
pub mod agent;
pub mod bootstrap;
pub mod confirmer;
pub mod convert;
pub mod damage;
pub mod disk;
mod distance;
mod error;
pub mod freshness;
pub mod identity;
pub mod join;
pub mod machine;
pub mod mesh;
pub mod node;
mod opening;
pub mod promises;
pub mod recovery;
pub mod schedule;
pub mod standby_stats;
pub mod stop;
pub mod survivor;
pub mod switchover;
pub mod sync_list;
pub mod tags;
pub mod tasks;
pub mod upstream;
mod vanish;
pub mod view;
