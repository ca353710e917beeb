//! Users, roles and host rules. [`understudy_rules::access`] decides; this module does the hashing, signing and waiting.
//!
//! | module | what it does |
//! |---|---|
//! | `logins` | turns passwords into tokens, and what a request shows into a caller |
//! | `users` | shows and changes users, roles and host rules |
//! | [`token`] | signs and verifies tokens |
//! | `passwords`, `attempts` | hash passwords, and slow down guessing |
//! | `wire` | lists the grants of a role |

mod attempts;
mod logins;
mod passwords;
pub mod token;
mod users;
mod wire;

pub use self::logins::{Identity, Logins};
pub use self::passwords::{hash_password, origin};
pub use self::users::{Users, parse_name, parse_names};
pub use self::wire::{built_in_grants, grants_to_wire};
