//! The consistency of reads: which node may answer, and when.
//!
//! | module | decides | runs on |
//! |---|---|---|
//! | [`confirm`] | whether a majority of voters confirms the primary | the primary |
//! | [`read_lease`] | how long a voter is bound by the read leases that it granted | every voter |
//! | [`reading`] | whether a node may answer a read at a position | every node |
//! | [`staleness`] | how old the data of a node may be | every standby |

pub mod confirm;
pub mod read_lease;
pub mod reading;
pub mod staleness;
