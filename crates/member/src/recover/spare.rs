//! `promote --replace` on a running spare: the takeover of `recover --replace`, without an operator on the machine.
//!
//! ```text
//! check, as a member -> leave: no more heartbeats, Raft and the data close -> take over -> the process starts again
//! ```
//!
//! A living primary turns down the claim of a member that it hears, so the spare leaves first. Its ports stay open for the answer.
//! After a refusal the directory is still that of a member, so the process starts as a spare again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use understudy_backup::follow::recovery::Promotion;
use understudy_backup::replacement::{DataError, Promoted, ReplacementError};
use understudy_rules::replacement::{Kind, Request, RestoreMethod};
use understudy_types::run_blocking;

use super::{RecoveryReport, Survivor};
use crate::error::NodeError;
use crate::node::{ExitReason, NodeHandles};
use crate::restored::{Callers, PromotionReport};

fn request(promotion: Promotion) -> Request {
    let Promotion { accepts_loss, intent, .. } = promotion;
    Request { method: RestoreMethod::Recover, intent, accepts_loss, named: BTreeSet::new(), has_target: false }
}

async fn survivor(node: &Arc<NodeHandles>) -> Result<Survivor, DataError> {
    let node = Arc::clone(node);
    Ok(run_blocking(move || Survivor::of_running(&node)).await?)
}

/// Returns the first promotion that passes the checks, and refuses the others.
pub(crate) async fn wait_for_promotion(node: &Arc<NodeHandles>, callers: &mut Callers) -> Promotion {
    loop {
        let Some(promotion) = callers.next(Duration::MAX).await else { continue };
        let checking = async { survivor(node).await?.check(&request(promotion)).await };
        match Box::pin(checking).await {
            Ok(_) if callers.end_if_cancelled() => {}
            Ok(_) => return promotion,
            Err(refusal) => callers.refuse(promotion, &refusal),
        }
    }
}

/// The agent must have ended. `closing` closes its data.
pub(crate) async fn take_over(
    node: &Arc<NodeHandles>,
    mut callers: Callers,
    promotion: Promotion,
    closing: impl Future<Output = Result<(), NodeError>>,
) -> ExitReason {
    tracing::info!("this spare leaves its cluster to take over");
    let taking_over = async {
        closing.await.map_err(DataError::from)?;
        node.control.shutdown().await.map_err(DataError::from)?;
        let recovered = survivor(node).await?.recover(&request(promotion), promotion.bump, |_| {}).await;
        recovered.map_err(|error| ReplacementError::Data(error.into()))?
    };

    let RecoveryReport { cluster, is_complete, mut warnings, gain, .. } = match Box::pin(taking_over).await {
        Ok(report) => report,
        Err(refusal) => {
            tracing::warn!(%refusal, "cannot take over, so this server starts again as a spare");
            callers.refuse(promotion, &refusal);
            return ExitReason::Restarting;
        }
    };

    if gain.users_unchecked {
        warnings.push("the users could not be compared with a repository; check \"understudy user list\"".to_owned());
    }
    tracing::info!(system_id = %cluster.system_id, end = %cluster.end, complete = is_complete, "the data belongs to a new cluster");
    for warning in &warnings {
        tracing::warn!("{warning}");
    }

    let warnings = warnings.into_iter().map(|text| (Kind::Notice, text)).collect();
    let promoted = Promoted { cluster, is_complete, warnings };
    PromotionReport::keep(&promoted, &node.config.data_dir).await;
    callers.succeed(&promoted);
    ExitReason::Promoted
}
