//! The revisions by which etcd's API names positions.

use understudy_api::v1;
use understudy_api::v1::revisions_client::RevisionsClient;

use crate::client::Client;
use crate::error::ClientError;
use crate::transport::call::attempts;

impl Client {
    /// Makes every revision of etcd's API higher than `above`, also those of existing keys, and returns the current one.
    /// Unless an earlier call has done that already, all revisions so far count as compacted. It needs the role `admin`.
    ///
    /// # Errors
    /// After [`ClientError::Unavailable`], the revisions may have been raised. Calling again is safe.
    pub async fn raise_revisions(&self, above: i64) -> Result<i64, ClientError> {
        let request = v1::RaiseRevisionsRequest { above };
        let send = attempts(request, |link, request| async move { RevisionsClient::new(link).raise(request).await });
        Ok(self.read_at_primary(send).await?.revision)
    }
}
