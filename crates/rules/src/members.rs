//! The members of a cluster: which of them vote, which process is a member, and where a standby gets its data.
//!
//! | module | decides | runs on |
//! |---|---|---|
//! | [`membership`] | how a new member becomes a voter, and how a removed one leaves | the Raft leader |
//! | [`roster`] | which process counts as a member, and whether its disk has gone back | every node |
//! | [`seeding`] | from which node a seed is requested | a node that is seeded |
//! | [`cascade`] | whether a standby streams from another standby | every standby |

pub mod cascade;
pub mod membership;
pub mod roster;
pub mod seeding;
