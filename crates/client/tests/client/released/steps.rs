//! The items of 0.4.0: the options of a put, and calls that `apply`, `backup` and `scan` need.

use std::collections::HashMap;

use understudy_client::{BackupStream, Client, ClientError, Counted, KeyInfo, PutStep, Scan, Step, Transaction, v1};

async fn puts(transaction: &mut Transaction) -> Result<(), ClientError> {
    let put: PutStep = Step::put("a", "").must_exist().keep_value();
    transaction.put_step(put);
    let _: Option<KeyInfo> = transaction.stored_info("a").await?;
    Ok(())
}

async fn calls(client: &Client, range: Scan, failed: &[String]) -> Result<(), ClientError> {
    let _: Counted = client.count_or_scan(range).await?;
    let _: v1::AccessChanged = client.change_access_at_once(v1::ChangeAccessRequest::default()).await?;
    let _: BackupStream<v1::CreateBackupResponse> =
        client.create_backup_without(v1::CreateBackupRequest::default(), Some("a"), failed).await?;
    client.check_settings_at("a:7400", HashMap::<String, String>::new()).await
}
