//! Writes the buckets that say who may use a restored etcd.
//!
//! Users cannot be copied, because etcd does not know their kind of password hash. A protected snapshot has only the user `root`,
//! with an empty hash that no password matches. The operator of the restored etcd gets in with a client certificate for that name.

use std::io;

use prost::Message;

use crate::bolt::write::Builder;

const ROOT: &str = "root";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Auth {
    Open,
    OnlyRoot,
}

/// A role without permissions, or a user without a hash. etcd's option `no_password` would prevent a later `user passwd`.
#[derive(Clone, PartialEq, Message)]
struct Principal {
    #[prost(string, tag = "1")]
    name: String,
    /// Empty for a role.
    #[prost(string, repeated, tag = "3")]
    roles: Vec<String>,
}

impl Auth {
    pub(crate) fn write(self, builder: &mut Builder<impl FnMut(&[u8]) -> io::Result<()>>) -> io::Result<()> {
        let root = |roles| Principal { name: ROOT.to_owned(), roles }.encode_to_vec();
        let buckets = [
            ("auth", vec![("authEnabled", vec![1]), ("authRevision", 1_u64.to_be_bytes().to_vec())]),
            ("authRoles", vec![(ROOT, root(Vec::new()))]),
            ("authUsers", vec![(ROOT, root(vec![ROOT.to_owned()]))]),
        ];

        for (bucket, records) in buckets {
            if self == Self::OnlyRoot {
                records.into_iter().try_for_each(|(key, value)| builder.put(key.into(), value))?;
            }
            builder.end_bucket(bucket.as_bytes())?;
        }
        Ok(())
    }
}
