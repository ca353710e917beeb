//! The released items for credentials, users, restarts and diagnosis.

use std::path::PathBuf;
use std::time::Duration;

use understudy_client::{
    BackupStream, Client, ClientError, NodeAnswer, Options, RestartError, Restarted, RollingRestart, Security,
    StatusError, Stopped, preferred_status, v1,
};

use super::{SECOND, is};

fn traits() {
    is::handle::<Security>();
    is::debug::<Security>();
    is::default::<Security>();
    is::exact::<Restarted>();
    is::copy::<Stopped>();
    is::send::<RollingRestart>();
}

fn fields() {
    has_fields!(Restarted { name: String, took: Duration });
}

async fn credentials() -> Result<Client, ClientError> {
    let tls: Security = Security::new().tls().ca("ca.crt").certificate("user.crt", PathBuf::new());
    let security: Security = tls.user("a").password("a", String::new()).token("token").allow_cleartext_password();
    Client::connect_with(["a:7400"], Options::default(), security).await
}

async fn access(client: &Client) -> Result<(), ClientError> {
    let _: v1::LoginResponse = client.login("a", "password").await?;
    let _: v1::WhoAmIResponse = client.who_am_i().await?;
    let _: v1::ShowAccessResponse = client.show_access().await?;
    let _: v1::AccessChanged = client.enable_access(true).await?;
    let _: v1::AccessChanged = client.set_host_rules("").await?;

    let _: v1::AccessChanged = client.add_user(v1::AddUserRequest::default()).await?;
    let _: v1::AccessChanged = client.change_user(v1::ChangeUserRequest::default()).await?;
    let _: v1::AccessChanged = client.set_password("a", "password").await?;
    let _: v1::AccessChanged = client.remove_user("a").await?;

    let _: v1::AccessChanged = client.add_role(v1::AddRoleRequest::default()).await?;
    let _: v1::AccessChanged = client.change_role(v1::ChangeRoleRequest::default()).await?;
    let _: v1::AccessChanged = client.remove_role("a").await?;
    Ok(())
}

async fn status(client: &Client) -> Result<v1::StatusResponse, StatusError> {
    let _: Vec<NodeAnswer<()>> = client.ping().await;
    let _: Option<v1::DoctorResponse> = client.doctor().await?;

    let answers: Vec<NodeAnswer<v1::StatusResponse>> = client.try_status().await?;
    let _: &v1::StatusResponse = preferred_status(&answers)?;
    let _: StatusError = StatusError::no_answer(&answers);
    client.preferred_status().await
}

async fn restarts(client: &Client) -> Result<(), RestartError> {
    let (Stopped::Ended | Stopped::Draining) = client.stop_and_wait("a", v1::StopMode::Fast, false, SECOND).await?;
    let _: Restarted = client.restart("a", Some(SECOND)).await?;

    let mut rolling: RollingRestart = client.rolling_restart(Some(SECOND)).await?;
    let _: usize = rolling.remaining();
    let _: Option<Restarted> = rolling.next().await?;
    Ok(())
}

async fn backups_and_imports(client: &Client) -> Result<(), ClientError> {
    let _: BackupStream<v1::ReceiveWalResponse> =
        client.receive_wal_with(v1::ReceiveWalRequest::default(), Some("a")).await?;
    let _: v1::ListBackupsResponse = client.list_restorable(SECOND).await?;
    let _: i64 = client.raise_revisions(1_i64).await?;
    Ok(())
}
