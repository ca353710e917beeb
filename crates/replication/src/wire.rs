//! Conversions between the messages of a stream and protobuf.
//!
//! This module rejects messages without content. The state machines check the values.

use understudy_api::internal;
use understudy_api::internal::{from_standby, from_upstream};
use understudy_engine::{Mark, TraceContext};
use understudy_rules::sync::AckPosition;
use understudy_types::{Incarnation, Lsn, NodeId, SystemId, TimelineId};

use crate::message::{
    Ack, Data, FetchRange, FromStandby, FromUpstream, Keepalive, Start, StartReply, TRACED_COMMITS_PER_DATA_MAX,
};
use crate::padding::restore_zeros;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the {from} sent an empty or invalid message, or one of a kind that this release does not know")]
pub struct InvalidMessage {
    /// "standby" or "upstream".
    pub from: &'static str,
}

impl From<Start> for internal::Start {
    fn from(start: Start) -> Self {
        Self {
            system_id: start.system_id.get(),
            wal_format_version: start.wal_format_version,
            segment_size: start.segment_size_bytes,
            node_id: start.node.get(),
            incarnation: start.incarnation.get(),
            timeline: start.timeline.get(),
            start_lsn: start.start_lsn.get(),
            damage_epoch: start.damage_epoch,
            restores_zeros: true,
            fetch: start
                .fetch
                .map(|range| internal::Fetch { election_timeline: range.election.get(), until_lsn: range.until.get() }),
        }
    }
}

impl From<internal::Start> for Start {
    fn from(start: internal::Start) -> Self {
        Self {
            system_id: SystemId::new(start.system_id),
            wal_format_version: start.wal_format_version,
            segment_size_bytes: start.segment_size,
            node: NodeId::new(start.node_id),
            incarnation: Incarnation::new(start.incarnation),
            timeline: TimelineId::new(start.timeline),
            start_lsn: Lsn::new(start.start_lsn),
            damage_epoch: start.damage_epoch,
            fetch: start.fetch.map(|range| FetchRange {
                election: TimelineId::new(range.election_timeline),
                until: Lsn::new(range.until_lsn),
            }),
        }
    }
}

fn mark_to_wire(mark: Mark) -> internal::TraceMark {
    let TraceContext { trace_id, span_id, flags } = mark.trace;
    let [high, low] = [trace_id >> 64, trace_id & u128::from(u64::MAX)];
    internal::TraceMark {
        end_lsn: mark.end.get(),
        trace_id_high: u64::try_from(high).expect("the upper half"),
        trace_id_low: u64::try_from(low).expect("the lower half"),
        span_id,
        flags: flags.into(),
    }
}

fn mark_from_wire(mark: internal::TraceMark) -> Mark {
    let trace_id = u128::from(mark.trace_id_high) << 64 | u128::from(mark.trace_id_low);
    // The upper bits are reserved for later versions.
    let [flags, ..] = mark.flags.to_le_bytes();
    Mark { end: Lsn::new(mark.end_lsn), trace: TraceContext { trace_id, span_id: mark.span_id, flags } }
}

impl From<FromStandby> for internal::FromStandby {
    fn from(message: FromStandby) -> Self {
        let message = match message {
            FromStandby::Start(start) => from_standby::Message::Start(start.into()),
            FromStandby::Ack(ack) => from_standby::Message::Ack(internal::Ack {
                timeline: ack.timeline.get(),
                write_lsn: ack.position.write.get(),
                flush_lsn: ack.position.flush.get(),
                apply_lsn: ack.position.apply.get(),
                reply_requested: ack.reply_requested,
                is_receiving: ack.is_receiving,
            }),
        };
        Self { message: Some(message) }
    }
}

impl TryFrom<internal::FromStandby> for FromStandby {
    type Error = InvalidMessage;

    fn try_from(message: internal::FromStandby) -> Result<Self, InvalidMessage> {
        Ok(match message.message.ok_or(InvalidMessage { from: "standby" })? {
            from_standby::Message::Start(start) => Self::Start(start.into()),
            from_standby::Message::Ack(ack) => Self::Ack(Ack {
                timeline: TimelineId::new(ack.timeline),
                position: AckPosition {
                    write: Lsn::new(ack.write_lsn),
                    flush: Lsn::new(ack.flush_lsn),
                    apply: Lsn::new(ack.apply_lsn),
                },
                reply_requested: ack.reply_requested,
                is_receiving: ack.is_receiving,
            }),
        })
    }
}

impl From<FromUpstream> for internal::FromUpstream {
    fn from(message: FromUpstream) -> Self {
        let message = match message {
            FromUpstream::Started(started) => from_upstream::Message::Started(internal::Started {
                system_id: started.system_id.get(),
                node_id: started.node.get(),
                timeline: started.timeline.get(),
                end_lsn: started.end.get(),
                safe_lsn: started.safe.get(),
            }),
            FromUpstream::Data(data) => from_upstream::Message::Data(internal::Data {
                start_lsn: data.start.get(),
                bytes: data.bytes,
                end_lsn: data.end.get(),
                safe_lsn: data.safe.get(),
                marks: data.marks.into_iter().map(mark_to_wire).collect(),
                only_flush_awaited: data.only_flush_awaited,
                omitted_zeros: Vec::new(),
            }),
            FromUpstream::Keepalive(keepalive) => from_upstream::Message::Keepalive(internal::Keepalive {
                end_lsn: keepalive.end.get(),
                safe_lsn: keepalive.safe.get(),
                reply_requested: keepalive.reply_requested,
            }),
            FromUpstream::EndOfTimeline { next, switch_lsn } => {
                from_upstream::Message::EndOfTimeline(internal::EndOfTimeline {
                    next_timeline: next.get(),
                    switch_lsn: switch_lsn.get(),
                })
            }
            FromUpstream::FetchDone => from_upstream::Message::FetchDone(internal::FetchDone {}),
            FromUpstream::Stopping { reason } => from_upstream::Message::Stopping(internal::Stopping { reason }),
        };
        Self { message: Some(message) }
    }
}

impl TryFrom<internal::FromUpstream> for FromUpstream {
    type Error = InvalidMessage;

    fn try_from(message: internal::FromUpstream) -> Result<Self, InvalidMessage> {
        Ok(match message.message.ok_or(InvalidMessage { from: "upstream" })? {
            from_upstream::Message::Started(started) => Self::Started(StartReply {
                system_id: SystemId::new(started.system_id),
                node: NodeId::new(started.node_id),
                timeline: TimelineId::new(started.timeline),
                end: Lsn::new(started.end_lsn),
                safe: Lsn::new(started.safe_lsn),
            }),
            from_upstream::Message::Data(data) => Self::Data(Data {
                start: Lsn::new(data.start_lsn),
                bytes: restore_zeros(data.bytes, &data.omitted_zeros).ok_or(InvalidMessage { from: "upstream" })?,
                end: Lsn::new(data.end_lsn),
                safe: Lsn::new(data.safe_lsn),
                marks: data.marks.into_iter().take(TRACED_COMMITS_PER_DATA_MAX).map(mark_from_wire).collect(),
                only_flush_awaited: data.only_flush_awaited,
            }),
            from_upstream::Message::Keepalive(keepalive) => Self::Keepalive(Keepalive {
                end: Lsn::new(keepalive.end_lsn),
                safe: Lsn::new(keepalive.safe_lsn),
                reply_requested: keepalive.reply_requested,
            }),
            from_upstream::Message::EndOfTimeline(end) => {
                Self::EndOfTimeline { next: TimelineId::new(end.next_timeline), switch_lsn: Lsn::new(end.switch_lsn) }
            }
            from_upstream::Message::FetchDone(internal::FetchDone {}) => Self::FetchDone,
            from_upstream::Message::Stopping(stopping) => Self::Stopping { reason: stopping.reason },
        })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn messages_are_equal_after_encoding_and_decoding() {
        let fetch = Some(FetchRange { election: TimelineId::new(9), until: Lsn::new(10) });
        let start = Start {
            system_id: SystemId::new(1),
            wal_format_version: 2,
            segment_size_bytes: 3,
            node: NodeId::new(4),
            incarnation: Incarnation::new(5),
            timeline: TimelineId::new(6),
            start_lsn: Lsn::new(7),
            damage_epoch: 8,
            fetch,
        };
        let (write, flush, apply) = (Lsn::new(3), Lsn::new(2), Lsn::new(1));
        let position = AckPosition { write, flush, apply };
        let ack = Ack { timeline: TimelineId::new(5), position, reply_requested: true, is_receiving: true };
        for message in [FromStandby::Start(start), FromStandby::Ack(ack)] {
            assert_eq!(FromStandby::try_from(internal::FromStandby::from(message.clone())), Ok(message));
        }
        let (end, safe) = (Lsn::new(20), Lsn::new(19));
        let (system_id, node, timeline) = (SystemId::new(1), NodeId::new(2), TimelineId::new(3));
        for message in [
            FromUpstream::Started(StartReply { system_id, node, timeline, end, safe }),
            FromUpstream::Data(Data {
                start: Lsn::new(18),
                bytes: Bytes::from_static(b"ab"),
                end,
                safe,
                marks: vec![mark(20)],
                only_flush_awaited: true,
            }),
            FromUpstream::Keepalive(Keepalive { end, safe, reply_requested: true }),
            FromUpstream::EndOfTimeline { next: timeline, switch_lsn: end },
            FromUpstream::FetchDone,
            FromUpstream::Stopping { reason: "shutdown".to_owned() },
        ] {
            assert_eq!(FromUpstream::try_from(internal::FromUpstream::from(message.clone())), Ok(message));
        }
    }

    fn mark(end: u64) -> Mark {
        let trace_id = 0x0123_4567_89ab_cdef_fedc_ba98_7654_3210;
        Mark { end: Lsn::new(end), trace: TraceContext { trace_id, span_id: 7, flags: 1 } }
    }

    #[test]
    fn the_number_of_received_traced_commits_is_bounded() {
        let marks = (0..1_000).map(|lsn| mark_to_wire(mark(lsn))).collect();
        let data = internal::Data { marks, ..internal::Data::default() };
        let message = internal::FromUpstream { message: Some(from_upstream::Message::Data(data)) };
        let Ok(FromUpstream::Data(data)) = FromUpstream::try_from(message) else { panic!("not a Data message") };
        assert_eq!(data.marks.len(), TRACED_COMMITS_PER_DATA_MAX);
    }

    #[test]
    fn an_empty_message_is_refused() {
        assert!(FromStandby::try_from(internal::FromStandby { message: None }).is_err());
        assert!(FromUpstream::try_from(internal::FromUpstream { message: None }).is_err());
    }
}
