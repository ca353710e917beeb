use futures::StreamExt;
use tonic::transport::server::TcpIncoming;

use super::*;
use crate::test_cluster::{PATIENCE, TestCluster, id};

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_ends_a_call_to_a_frozen_node() {
    let cluster = TestCluster::start(1).await;
    let control = &cluster.nodes[&id(1)].control;
    let mut frozen = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let node = BasicNode::new(frozen.local_addr().unwrap());
    let mut peer = control.core.network.clone().new_client(2, &node).await;
    let stop = async {
        let connection = frozen.next().await;
        control.shutdown().await.unwrap();
        connection
    };
    let call = peer.vote(BallotRequest::new(Vote::new(9, 1), None), RPCOption::new(PATIENCE));
    let (answer, _connection) = tokio::join!(call, stop);
    let error = answer.unwrap_err().to_string();
    assert!(error.contains("this node stops"), "{error}");
}
