//! `understudy history`: lists the timelines of the cluster.

use understudy_api::{convert, v1};
use understudy_client::{Client, ReadOptions, ReadPreference, StatusError};
use understudy_types::{Lsn, Position, TimelineId};

use crate::args::{Moment, ReadArgs, ReadFrom};
use crate::output::{Report, Table, lsn_text, millis_text, or_dash, value_or_dash};

pub async fn run(client: &Client) -> anyhow::Result<Report> {
    let history = longest(client).await?;
    Ok(Report::new(table(&history), &history.entries))
}

/// The longest history that an endpoint returns.
async fn longest(client: &Client) -> anyhow::Result<v1::HistoryResponse> {
    let answers = client.history().await;
    if answers.iter().all(|node| node.answer.is_err()) {
        // A refusal is not an outage.
        client.try_status().await?;
    }
    let longest =
        answers.iter().filter_map(|node| node.answer.as_ref().ok()).max_by_key(|history| history.entries.len());
    longest.cloned().ok_or_else(|| StatusError::no_answer(&answers).into())
}

/// Replaces `--at` by the whole position that it means.
pub async fn resolve(client: &Client, read: &mut ReadArgs) -> anyhow::Result<()> {
    let mut at = match read.at {
        Some(Moment::Position(position)) => Some(position),
        Some(Moment::Time(time_us)) => {
            // A standby cannot tell whether it has everything up to a time after its last record.
            let options = if read.read_from == Some(ReadFrom::Endpoints) {
                ReadOptions::eventual().preference(ReadPreference::Endpoints)
            } else {
                ReadOptions::linearizable()
            };
            Some(client.find_position(Some(time_us), options).await?)
        }
        None => None,
    };
    complete(client, &mut at).await?;
    read.at = at.map(Moment::Position);
    Ok(())
}

/// Adds the timeline to a position that was given as an LSN alone.
pub async fn complete(client: &Client, at: &mut Option<Position>) -> anyhow::Result<()> {
    if let Some(position) = at.as_mut().filter(|position| position.timeline == TimelineId::NONE) {
        position.timeline = timeline_of(&longest(client).await?, position.lsn);
    }
    Ok(())
}

/// The timeline of the record that ends at `lsn`.
fn timeline_of(history: &v1::HistoryResponse, lsn: Lsn) -> TimelineId {
    let entry = history.entries.iter().rfind(|entry| entry.switch_lsn < lsn.get());
    TimelineId::new(entry.map_or(1, |entry| entry.timeline))
}

fn table(history: &v1::HistoryResponse) -> String {
    if history.entries.is_empty() {
        return "no timeline yet: the cluster has never had a primary\n".to_owned();
    }

    Table::of(&history.entries)
        .number("TIMELINE", |entry| entry.timeline)
        .number("FROM", |entry| value_or_dash((entry.parent != 0).then_some(entry.parent)))
        .text("SWITCH LSN", |entry| lsn_text(entry.switch_lsn))
        .text("SAFE LSN", |entry| lsn_text(entry.safe_lsn))
        .text("PRIMARY", |entry| &entry.node)
        .text("TIME", |entry| value_or_dash(entry.time))
        .number("OUTAGE", |entry| value_or_dash(entry.outage.and_then(convert::duration).map(millis_text)))
        .text("REASON", |entry| &entry.reason)
        .text("TRACE", |entry| or_dash(&entry.trace_id))
        .render()
}

#[cfg(test)]
mod tests {
    use understudy_client::NodeAnswer;

    use super::*;

    fn entry(timeline: u32, parent: u32, node: &str, reason: &str) -> v1::TimelineEntry {
        v1::TimelineEntry {
            timeline,
            parent,
            switch_lsn: 0x0100_0000 * u64::from(timeline),
            safe_lsn: 0x0100_0000 * u64::from(parent),
            node: node.to_owned(),
            node_id: "00000000000000aa".to_owned(),
            reason: reason.to_owned(),
            time: Some(convert::timestamp_from_millis(951_827_696_789)),
            outage: (parent > 0).then(|| convert::duration_from_millis(412)),
            trace_id: "3c6e".repeat(parent as usize),
        }
    }

    #[test]
    fn the_history_is_printed_as_a_table() {
        let history =
            v1::HistoryResponse { entries: vec![entry(1, 0, "a", "first start"), entry(2, 1, "b", "a is gone")] };
        assert_eq!(
            table(&history),
            "TIMELINE  FROM  SWITCH LSN  SAFE LSN    PRIMARY  TIME                      OUTAGE  REASON       TRACE\n       \
             1     -  0/01000000  -           a        2000-02-29T12:34:56.789Z       -  first start  -\n       \
             2     1  0/02000000  0/01000000  b        2000-02-29T12:34:56.789Z  412 ms  a is gone    3c6e\n"
        );
        assert!(table(&v1::HistoryResponse::default()).contains("no timeline"));
    }

    #[test]
    fn the_error_lists_every_node_that_did_not_answer() {
        let silent =
            |address: &str| NodeAnswer::<()> { address: address.to_owned(), answer: Err("refused".to_owned()) };
        let text = StatusError::no_answer(&[silent("a:1"), silent("b:2")]).to_string();
        assert!(text.contains("a:1: refused; b:2: refused") && text.contains("--endpoints"), "{text}");
    }

    #[test]
    fn the_position_of_a_switch_belongs_to_the_earlier_timeline() {
        let entries = [(1, 100), (3, 200)].map(|(timeline, switch_lsn)| v1::TimelineEntry {
            timeline,
            switch_lsn,
            ..v1::TimelineEntry::default()
        });
        let history = v1::HistoryResponse { entries: entries.into() };
        assert_eq!([150, 200, 201].map(|lsn| timeline_of(&history, Lsn::new(lsn)).get()), [1, 1, 3]);
    }
}
