//! Sends the pages of a range as one gRPC message. Encoded protobuf messages that follow each other decode as one.
//!
//! The last bytes are sent only if the pages had exactly the announced length. After any failure, the client therefore has an
//! incomplete message and an error, and never fewer keys.
//!
//! Go's client takes trailers or a reset within a message for `Internal`, which it does not retry. So an error that another node
//! would not have, such as the stop of this one, closes the connection. That means `Unavailable`, unless an HTTP/2 proxy turns it
//! into a reset.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::StreamExt;
use hyper::body::{Body as HttpBody, Frame};
use prost::Message;
use tonic::body::Body;
use tonic::{Code, Status};
use understudy_api::error::RpcError;
use understudy_etcd_api::etcdserverpb::RangeResponse;
use understudy_front::admission::StreamedAnswer;
use understudy_front::frames::{Framer, response, trailers};
use understudy_front::pieces::Pieces;
use understudy_net::listen::Outflow;

use crate::answers::Answers;

/// The limit and the code are those of etcd.
pub(super) fn message_length(bytes: usize) -> Result<i32, Status> {
    let why = "the answer has more than 2 GiB, which is the limit of gRPC; read it in pages, or use RangeStream";
    i32::try_from(bytes).map_err(|_| Status::resource_exhausted(why))
}

/// The body of an answer. Each part becomes `None` when it is sent.
pub(super) struct LargeAnswer {
    /// The prefix of the message, and its `header`.
    head: Option<Bytes>,
    pages: Option<Answers<RangeResponse>>,
    page_bytes_left: usize,
    /// `more` and `count`. Never empty, because the range has keys.
    tail: Bytes,
    status: Option<Status>,
    framer: Framer,
    connection: Option<Outflow>,
}

impl LargeAnswer {
    /// `summary` is the answer without its keys.
    pub(super) fn new(
        pages: Answers<RangeResponse>,
        page_bytes: usize,
        summary: RangeResponse,
    ) -> Result<Self, Status> {
        let length = message_length(page_bytes + summary.encoded_len())?;
        let header = RangeResponse { header: summary.header, ..RangeResponse::default() }.encode_to_vec();
        Ok(Self {
            head: Some([&[0], &length.to_be_bytes()[..], &header].concat().into()),
            pages: Some(pages),
            page_bytes_left: page_bytes,
            tail: RangeResponse { header: None, ..summary }.encode_to_vec().into(),
            status: Some(Status::ok("")),
            framer: Framer::default(),
            connection: None,
        })
    }

    pub(super) fn into_response(self, framer: Framer, connection: Option<Outflow>) -> http::Response<Body> {
        let mut response = response(Body::new(Self { framer, connection, ..self }));
        response.extensions_mut().insert(StreamedAnswer);
        response
    }

    /// `page` is `None` after the last one.
    fn encode(&mut self, page: Option<RangeResponse>) -> Result<Pieces, Status> {
        let Some(page) = page else {
            self.pages = None;
            return if self.page_bytes_left == 0 { Ok(self.tail.clone().into()) } else { Err(passes_differ()) };
        };

        let page = Pieces::unframed(&page);
        self.page_bytes_left = self.page_bytes_left.checked_sub(page.bytes()).ok_or_else(passes_differ)?;
        Ok(page)
    }

    fn fail(&mut self, status: Status) {
        if status.code() == Code::Unavailable
            && let Some(connection) = &self.connection
        {
            // The connection writes nothing after this, so the trailers never arrive.
            connection.abort();
        }
        self.pages = None;
        self.status = Some(status);
    }
}

fn passes_differ() -> Status {
    let problem = "two reads of a range at the same position differ; run understudy verify";
    tracing::error!("{problem}");
    RpcError::internal(problem).into()
}

impl HttpBody for LargeAnswer {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(head) = self.head.take() {
            return Poll::Ready(Some(Ok(Frame::data(head))));
        }

        if let Some(pages) = &mut self.pages {
            let page = ready!(pages.poll_next_unpin(context)).transpose();
            match page.and_then(|page| self.encode(page)) {
                Ok(part) => return Poll::Ready(Some(Ok(self.framer.frame(part)))),
                Err(status) => self.fail(status),
            }
        }
        Poll::Ready(self.status.take().as_ref().map(trailers))
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use understudy_etcd_api::etcdserverpb::ResponseHeader;
    use understudy_etcd_api::mvccpb::KeyValue;
    use understudy_front::frames;

    use super::*;

    fn page(keys: usize) -> RangeResponse {
        RangeResponse { kvs: vec![KeyValue { key: "key".into(), ..KeyValue::default() }; keys], ..Default::default() }
    }

    fn answer(keys: usize) -> RangeResponse {
        let header = Some(ResponseHeader { revision: 7, ..ResponseHeader::default() });
        RangeResponse { header, more: true, count: 9, ..page(keys) }
    }

    /// What the client gets after a first pass that has found three keys.
    async fn sent(pages: Vec<Result<RangeResponse, Status>>) -> (Vec<u8>, Code) {
        let mut body = LargeAnswer::new(stream::iter(pages).boxed(), page(3).encoded_len(), answer(0)).unwrap();
        let frames = stream::poll_fn(|context| Pin::new(&mut body).poll_frame(context));
        let mut frames: Vec<_> = frames.map(Result::unwrap).collect().await;

        let status = Status::from_header_map(frames.pop().unwrap().trailers_ref().unwrap()).unwrap();
        (frames.into_iter().flat_map(|frame| frame.into_data().unwrap()).collect(), status.code())
    }

    #[tokio::test]
    async fn the_parts_have_the_bytes_of_the_whole_message() {
        assert_eq!(sent(vec![Ok(page(1)), Ok(page(2))]).await, (frames::encode(&[answer(3)]).to_vec(), Code::Ok));
    }

    #[tokio::test]
    async fn a_failure_or_another_length_never_completes_the_message() {
        for (pages, expected) in [
            (vec![Ok(page(2))], Code::Internal),
            (vec![Ok(page(4))], Code::Internal),
            (vec![Ok(page(3)), Ok(page(1))], Code::Internal),
            (vec![Ok(page(1)), Err(Status::aborted("")), Ok(page(2))], Code::Aborted),
            (vec![Ok(page(3)), Err(Status::unavailable(""))], Code::Unavailable),
        ] {
            let (bytes, code) = sent(pages).await;
            assert_eq!(code, expected);
            assert!(bytes.len() < frames::encode(&[answer(3)]).len());
        }
    }

    #[test]
    fn a_message_is_shorter_than_two_gib() {
        let refusal = |bytes: usize| {
            let large = LargeAnswer::new(stream::empty().boxed(), bytes - answer(0).encoded_len(), answer(0));
            large.err().map(|status| status.code())
        };
        assert_eq!([(2 << 30) - 1, 2 << 30].map(refusal), [None, Some(Code::ResourceExhausted)]);
    }
}
