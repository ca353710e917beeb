//! `understudy failover`, `pause` and `resume`: elections without the help of the primary, and without an operator.

use std::collections::HashMap;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use understudy_api::status::present_and_future_voters;
use understudy_api::v1;
use understudy_client::{Client, FailoverAttempt};
use understudy_types::command_for;

use crate::backup::carried::{CarriedOver, RecoveryKind};
use crate::output::{Report, print_note};

#[derive(Debug, Args)]
pub struct FailoverArgs {
    /// Name of the next primary [default: the best node]
    #[arg(long, value_name = "NODE", value_parser = NonEmptyStringValueParser::new())]
    pub to: Option<String>,
    /// Go on although acknowledged commits may be missing; without this option, the error says how much WAL may be lost
    #[arg(long)]
    pub allow_data_loss: bool,
}

pub async fn run(client: &Client, args: FailoverArgs) -> anyhow::Result<Report> {
    // The first attempt accepts no loss, because its refusal says what may be lost.
    let attempt = match args.allow_data_loss {
        true => client.try_failover(args.to.clone()).await?,
        false => FailoverAttempt::Done(client.failover(args.to.clone(), false).await?),
    };
    let (done, is_loss_accepted) = match attempt {
        FailoverAttempt::Done(done) => (done, false),
        FailoverAttempt::NeedsConsent { possible_loss } => {
            print_note(format!("warning: acknowledged commits may be lost: {possible_loss}"));
            (client.failover(args.to.clone(), true).await?, true)
        }
    };

    if let Ok(status) = client.preferred_status().await {
        super::verify::warn_if_doubted(&status, &done.to);
    }

    let text = format!("{} is the primary now, on timeline {}\n", done.to, done.timeline);
    let report = if is_loss_accepted {
        let carried = CarriedOver::ask(client).await;
        Report::new(text + &carried.text(RecoveryKind::AfterLoss), carried.json(&done))
    } else {
        Report::new(text, &done)
    };
    Ok(report.fail_if(super::switchover::check_moved(&done.missed_reason)))
}

/// Changes whether the cluster replaces a failed primary by itself.
pub async fn set_automatic(client: &Client, is_on: bool) -> anyhow::Result<Report> {
    let value = if is_on { "on" } else { "off" };
    let settings = HashMap::from([("automatic_failover".to_owned(), value.to_owned())]);
    let done = client.set_settings(v1::SetSettingsRequest { settings, ..Default::default() }).await?;
    let text = match is_on {
        true if client.preferred_status().await.is_ok_and(|it| present_and_future_voters(&it).count() < 3) => {
            "automatic failover is on, but it needs three voters to replace a failed primary\n".to_owned()
        }
        true => "a failed primary is replaced automatically again\n".to_owned(),
        false => {
            let cluster = client.system_id().await.unwrap_or_default();
            let [resume, failover] = ["resume", "failover"].map(|words| command_for(cluster, words));
            format!(
                "automatic failover is off: if the primary fails, no other node takes over until: {resume}, or {failover}\n"
            )
        }
    };
    Ok(Report::new(text, &done))
}
