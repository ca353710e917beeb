//! What a walreceiver does with the messages of its upstream.

use understudy_rules::sync::AckPosition;
use understudy_types::{Lsn, TimelineId};

use super::phase::Phase;
use super::{Action, UNAWAITED_DELAY_MS, WalReceiver, unexpected};
use crate::error::Failure;
use crate::message::{Data, FromUpstream, Start, StartReply};

impl WalReceiver {
    pub(super) fn start_message(&self) -> Start {
        Start {
            system_id: self.config.system_id,
            wal_format_version: self.config.format.version,
            segment_size_bytes: self.config.format.segment_size.get(),
            node: self.config.node,
            incarnation: self.config.incarnation,
            timeline: self.own.timeline,
            start_lsn: self.own.end,
            damage_epoch: self.config.damage_epoch,
            fetch: self.config.fetch,
        }
    }

    pub(super) fn on_started(&mut self, started: StartReply, now_ms: u64) -> Result<(), Failure> {
        let (standby, upstream) = (self.config.system_id, started.system_id);
        if standby != upstream {
            return Err(Failure::SystemId { standby, upstream });
        }
        if self.config.fetch.is_none() {
            let (sealed, expected, upstream) = (self.config.sealed, self.config.timeline, started.timeline);
            if upstream < sealed {
                return Err(Failure::BelowSeal { upstream, sealed });
            }
            if upstream != expected {
                return Err(Failure::Timeline { upstream, expected });
            }
        }
        self.phase = Phase::Open { upstream: started.timeline };
        self.failure = None;
        self.caught_up = false;
        self.acked = AckPosition::default();
        self.ack_due = true;
        self.pace.started(now_ms);
        self.set_upstream_positions(started.end, started.safe);
        self.update_caught_up();
        Ok(())
    }

    pub(super) fn on_message(&mut self, message: FromUpstream, now_ms: u64) -> Result<(), Failure> {
        self.pace.message_received(now_ms);
        match message {
            FromUpstream::Data(data) => {
                self.only_flushes_until_ms = data.only_flush_awaited.then_some(now_ms + UNAWAITED_DELAY_MS);
                self.on_data(data)
            }
            FromUpstream::Keepalive(keepalive) => {
                self.ack_due |= keepalive.reply_requested;
                self.set_upstream_positions(keepalive.end, keepalive.safe);
                self.update_caught_up();
                Ok(())
            }
            FromUpstream::EndOfTimeline { next, switch_lsn } => self.try_switch(next, switch_lsn),
            FromUpstream::FetchDone => self.on_fetch_done(),
            FromUpstream::Stopping { reason } => Err(Failure::Stopping { reason }),
            FromUpstream::Started(_) => Err(unexpected(&message, "a second time")),
        }
    }

    pub(super) fn on_data(&mut self, data: Data) -> Result<(), Failure> {
        // The caller has carried out every earlier `Append`, so `own.end` is current.
        if data.start != self.own.end || data.bytes.is_empty() {
            return Err(Failure::Gap { start: data.start, end: self.own.end });
        }
        self.actions.push_back(Action::Append { start: data.start, bytes: data.bytes });
        self.set_upstream_positions(data.end, data.safe);
        Ok(())
    }

    pub(super) fn set_upstream_positions(&mut self, end: Lsn, safe: Lsn) {
        self.upstream_end = end;
        self.upstream_safe = safe;
        // The safe LSN of a sealed source may be outdated. After the election, the promotion determines it (F).
        if self.config.fetch.is_none() {
            self.actions.push_back(Action::AdvanceSafe(safe));
        }
    }

    pub(super) fn on_fetch_done(&mut self) -> Result<(), Failure> {
        match self.config.fetch {
            Some(range) if self.own.end >= range.until => {
                self.phase = Phase::Done;
                Ok(())
            }
            Some(_) => Err(unexpected(&FromUpstream::FetchDone, "before the fetch was complete")),
            None => Err(unexpected(&FromUpstream::FetchDone, "although this node does not fetch")),
        }
    }

    /// The timeline that begins where the standby's WAL ends, according to the cluster state. After a failover, the standby
    /// begins it while the new primary does the same, so that commits wait less for the standby.
    pub(super) fn next_timeline(&self) -> Option<TimelineId> {
        let next = self.history.next_after(self.own.timeline)?;
        let is_due = self.config.fetch.is_none() && next.switch_lsn == self.own.end;
        (is_due && next.timeline <= self.config.timeline).then_some(next.timeline)
    }

    /// Switches to timeline `next`, or waits until the cluster state contains it.
    pub(super) fn try_switch(&mut self, next: TimelineId, switch_lsn: Lsn) -> Result<(), Failure> {
        let refuse = |why: String| Err(Failure::Switch { next, switch_lsn, why });
        if switch_lsn != self.own.end {
            return refuse(format!("this node's WAL ends at {}", self.own.end));
        }
        if next <= self.own.timeline {
            return refuse(format!("this node's WAL is already on timeline {}", self.own.timeline));
        }
        if self.config.fetch.is_none() && next > self.config.timeline {
            return refuse(format!("this node follows the primary of timeline {}", self.config.timeline));
        }
        match self.history.switch_to(next) {
            Some(known) if known.switch_lsn != switch_lsn => {
                refuse(format!("in the cluster's history it begins at {}", known.switch_lsn))
            }
            Some(_) => {
                self.phase = Phase::Switching { next };
                self.actions.push_back(Action::SwitchTimeline(self.history.up_to(next)));
                Ok(())
            }
            None if self.history.latest() > next => refuse("the cluster's history does not contain it".to_owned()),
            None => {
                self.phase = Phase::AwaitHistory { next, switch_lsn };
                Ok(())
            }
        }
    }
}
