//! The answers of a call that streams.

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt};
use tonic::Status;

pub(crate) type Answers<M> = BoxStream<'static, Result<M, Status>>;

/// Asks for each batch only when the client has room for it.
///
/// tonic asks for the next message before it sends the last one, and then leaves that future pending for as long as the
/// client is slow. The future may hold a turn to read the disk, so the stream yields before it begins a batch.
pub(crate) fn on_demand<M: Send + 'static>(
    batches: impl Stream<Item = Result<Vec<M>, Status>> + Send + 'static,
) -> Answers<M> {
    let batches = stream::try_unfold(Box::pin(batches), |mut batches| async move {
        tokio::task::yield_now().await;
        batches.try_next().await.map(|batch| batch.map(|batch| (batch, batches)))
    });
    batches.map_ok(|batch| stream::iter(batch).map(Ok::<M, Status>)).try_flatten().boxed()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_look_ahead_begins_no_batch() {
        let begun = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&begun);
        let mut answers = on_demand(stream::repeat_with(move || Ok(vec![counted.fetch_add(1, Ordering::Relaxed); 2])));
        for _ in 0..2 {
            assert_eq!(answers.try_next().await.unwrap(), Some(0));
        }
        assert!(answers.next().now_or_never().is_none());
        assert_eq!(begun.load(Ordering::Relaxed), 1);
        assert_eq!(answers.try_next().await.unwrap(), Some(1));
    }
}
