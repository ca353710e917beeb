//! `understudy events` and `understudy why`: what the cluster has decided, and what it would decide now.

use understudy_api::v1;
use understudy_client::Client;

use crate::output::{Report, Table, value_or_dash};

pub async fn events(client: &Client, limit: u32) -> anyhow::Result<Report> {
    let events = client.events(limit).await?;
    Ok(Report::new(events_text(&events), &events))
}

fn events_text(events: &[v1::Event]) -> String {
    Table::of(events)
        .text("TIME", |event| value_or_dash(event.time))
        .number("GENERATION", |event| event.generation)
        .text("EVENT", |event| &event.text)
        .render()
}

pub async fn why(client: &Client) -> anyhow::Result<Report> {
    let answer = client.explain().await?;
    Ok(Report::new(text(&answer), &answer))
}

fn text(answer: &v1::ExplainResponse) -> String {
    let mut text = format!("{}\n", answer.summary);
    if !answer.candidates.is_empty() {
        let candidates = Table::of(&answer.candidates)
            .text("MEMBER", |candidate| &candidate.name)
            .text("WOULD TAKE OVER", |candidate| if candidate.why_not.is_empty() { "yes" } else { &candidate.why_not });
        text += &format!("\n{}", candidates.render());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_answer_names_the_next_primary_and_why_others_are_not() {
        let candidate =
            |name: &str, why_not: &str| v1::Candidate { name: name.to_owned(), why_not: why_not.to_owned() };
        let answer = v1::ExplainResponse {
            summary: "b would take over from a".to_owned(),
            candidates: vec![candidate("b", ""), candidate("c", "failover_priority 0")],
        };
        let expected =
            "b would take over from a\n\nMEMBER  WOULD TAKE OVER\nb       yes\nc       failover_priority 0\n";
        assert_eq!(text(&answer), expected);
    }
}
