//! The size of each budget, according to the setting `memory`.

use std::sync::Arc;
use std::time::Duration;

use understudy_rules::resources::memory::MemoryPlan;
use understudy_telemetry::instruments::Instruments;
use understudy_types::limits;

use super::pool::RequestLimits;
use super::{Budget, Windows};

/// The budgets share nothing. Clients may exhaust theirs, and an operator can still end the waits of their commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BudgetOf {
    Clients,
    Operators,
    Subscriptions,
    EtcdLocks,
    Logins,
}

/// In the order of [`BudgetOf`].
pub struct Budgets(pub(super) [Arc<Budget>; 5]);

impl Budgets {
    pub fn new(plan: &MemoryPlan, instruments: &Arc<Instruments>) -> Self {
        let limits = [
            Limits::for_clients,
            Limits::for_operators,
            Limits::for_subscriptions,
            Limits::for_etcd_locks,
            Limits::for_logins,
        ];
        Self(limits.map(|limits| Budget::new(limits(plan), instruments)))
    }

    pub fn get(&self, of: BudgetOf) -> &Arc<Budget> {
        &self.0[of as usize]
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Commits and batches of commits.
    pub commits: RequestLimits,
    /// All other requests.
    pub others: RequestLimits,
    /// The total size of large messages of both kinds.
    pub large_bytes: usize,
    /// The total size of the answers to reads that are not sent yet.
    pub answer_bytes: usize,
    /// The time that each message may take to arrive, in addition to the time that its length needs.
    pub arrival: Duration,
    pub windows: Windows,
}

impl Limits {
    pub fn for_clients(plan: &MemoryPlan) -> Self {
        Self {
            commits: RequestLimits { requests: plan.commit_requests, small_bytes: plan.small_commit_bytes },
            others: RequestLimits { requests: plan.other_requests, small_bytes: plan.small_other_bytes },
            large_bytes: plan.large_request_bytes,
            answer_bytes: plan.answer_bytes,
            arrival: Duration::from_secs(10),
            windows: crate::http2::client_windows(plan.client_window_bytes),
        }
    }

    /// For the services of operators, which receive no commits.
    fn for_operators(plan: &MemoryPlan) -> Self {
        Self {
            commits: RequestLimits { requests: 0, small_bytes: 0 },
            others: RequestLimits { requests: 512, small_bytes: plan.small_other_bytes.min(8 << 20) },
            large_bytes: (plan.large_request_bytes / 2).min(32 << 20),
            ..Self::for_clients(plan)
        }
    }

    /// The calls that wait for a subscription have a lower limit, which leaves room for operators.
    fn for_subscriptions(plan: &MemoryPlan) -> Self {
        let operators = Self::for_operators(plan);
        let others = RequestLimits { requests: limits::SUBSCRIPTION_WAITS_MAX + 128, ..operators.others };
        Self { others, large_bytes: 4 << 20, answer_bytes: 16 << 20, ..operators }
    }

    /// For etcd's locks and elections, whose waiting calls must leave room for all others.
    fn for_etcd_locks(plan: &MemoryPlan) -> Self {
        let short = RequestLimits { requests: 1_024, small_bytes: 4 << 20 };
        let others = RequestLimits { requests: plan.etcd_streams + short.requests, ..short };
        Self { commits: short, others, large_bytes: 8 << 20, answer_bytes: 16 << 20, ..Self::for_clients(plan) }
    }

    /// For the small calls that need no user, so that strangers take nothing from the other budgets.
    fn for_logins(plan: &MemoryPlan) -> Self {
        Self {
            others: RequestLimits { requests: 2 * limits::WAITING_LOGINS_MAX, small_bytes: 4 << 20 },
            large_bytes: 0,
            arrival: Duration::from_secs(3),
            ..Self::for_operators(plan)
        }
    }
}
