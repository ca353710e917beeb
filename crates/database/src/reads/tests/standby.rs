//! Linearizable reads on a standby.

use futures::poll;

use super::*;

const LINEARIZABLE: Consistency = Consistency::Linearizable { token: None };

fn forwarding_standby() -> Node {
    let node = Node::standby();
    node.view.send_modify(|view| Arc::make_mut(&mut Arc::make_mut(view).cluster).settings.forward_to_primary = true);
    node
}

/// Reads on `standby`, whose primary confirms `position`.
async fn read(standby: &Node, wanted: Consistency, position: Position) -> Result<Position, RpcError> {
    let mut read = std::pin::pin!(standby.point(&wanted, NEVER));
    assert!(poll!(&mut read).is_pending());
    standby.questions.answer(position);
    read.await
}

/// INV-LINEAR
#[tokio::test]
async fn a_standby_answers_exactly_at_the_position_of_the_primary() {
    let (primary, standby) = (Node::primary(), forwarding_standby());
    let first = primary.put("k", "1").await;
    assert_eq!(reason(read(&standby, LINEARIZABLE, first).await), Reason::PositionNotReached);
    let second = primary.put("k", "2").await;
    primary.send_wal(&standby).await;
    assert_eq!(read(&standby, LINEARIZABLE, first).await, Ok(first));

    let with_token = Consistency::Linearizable { token: Some(SessionToken::new(SYSTEM, second)) };
    assert_eq!(reason(read(&standby, with_token, first).await), Reason::PositionNotReached);
    assert_eq!(read(&standby, with_token, second).await, Ok(second));
}

#[tokio::test]
async fn a_standby_answers_no_linearizable_read_without_the_setting_or_the_primary() {
    assert_eq!(reason(Node::standby().point(&LINEARIZABLE, NEVER).await), Reason::NoPrimary);
    assert_eq!(reason(forwarding_standby().point(&LINEARIZABLE, SHORT).await), Reason::NotConfirmed);
}
