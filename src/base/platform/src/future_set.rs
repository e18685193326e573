//! A set of concurrent futures that is cheap while it has only one.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::future::Either;
use futures::stream::{self, FuturesUnordered};
use futures::{Stream, StreamExt};

/// Runs futures concurrently, and yields their results as they end.
///
/// A `FuturesUnordered` wakes its own task whenever it has polled all of its futures. With a single future, that happens at each
/// wait, and Tokio then also wakes another thread. So this set polls a lone future directly.
pub struct FutureSet<F> {
    /// Set only while `several` is empty.
    lone: Option<Pin<Box<F>>>,
    several: Option<FuturesUnordered<Either<Pin<Box<F>>, F>>>,
}

impl<F> Default for FutureSet<F> {
    fn default() -> Self {
        Self {
            lone: None,
            several: None,
        }
    }
}

impl<F> FutureSet<F> {
    pub fn len(&self) -> usize {
        let several = self.several.as_ref().map_or(0, FuturesUnordered::len);
        usize::from(self.lone.is_some()) + several
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds a future. It begins when the set is polled.
    pub fn push(&mut self, future: F) {
        if self.is_empty() {
            self.lone = Some(Box::pin(future));
            return;
        }
        let several = self.several.get_or_insert_with(FuturesUnordered::new);
        several.extend(self.lone.take().map(Either::Left));
        several.push(Either::Right(future));
    }
}

impl<F: Future> Stream for FutureSet<F> {
    type Item = F::Output;

    /// Returns `None` while the set is empty.
    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<F::Output>> {
        if let Some(lone) = &mut self.lone {
            let output = ready!(lone.as_mut().poll(context));
            self.lone = None;
            return Poll::Ready(Some(output));
        }
        match &mut self.several {
            Some(several) => several.poll_next_unpin(context),
            None => Poll::Ready(None),
        }
    }
}

/// Runs at most `limit` of the futures at a time, and yields their results as they end.
pub fn run_concurrently<F: Future>(
    mut futures: impl Iterator<Item = F>,
    limit: usize,
) -> impl Stream<Item = F::Output> + Unpin {
    assert!(limit > 0, "no future could run");
    let mut running = FutureSet::default();
    stream::poll_fn(move |context| {
        for future in futures.by_ref().take(limit - running.len()) {
            running.push(future);
        }
        running.poll_next_unpin(context)
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Wake, Waker};

    use futures::FutureExt;
    use tokio::sync::oneshot;

    use super::*;

    #[derive(Default)]
    struct WakeCounter(AtomicUsize);

    impl Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn a_lone_future_wakes_its_task_only_when_it_can_continue() {
        let wakes = Arc::new(WakeCounter::default());
        let waker = Waker::from(wakes.clone());
        let mut context = Context::from_waker(&waker);
        let mut set = FutureSet::default();
        for round in 0..3 {
            let (sender, receiver) = oneshot::channel();
            set.push(receiver);
            assert!(set.poll_next_unpin(&mut context).is_pending());
            assert_eq!(wakes.0.load(Ordering::Relaxed), round);
            sender.send(round).expect("it waits");
            assert_eq!(set.next().now_or_never(), Some(Some(Ok(round))));
        }
        assert_eq!(set.next().now_or_never(), Some(None));
    }

    #[test]
    fn a_future_begins_when_an_earlier_one_has_ended() {
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..3).map(|_| oneshot::channel()).unzip();
        let [first, second, third] = senders.try_into().expect("three");
        let mut results = run_concurrently(receivers.into_iter(), 2);
        let mut next = || results.next().now_or_never();

        third.send(3).expect("it waits");
        assert_eq!(next(), None);
        second.send(2).expect("it waits");
        assert_eq!([next(), next()], [2, 3].map(|value| Some(Some(Ok(value)))));
        assert_eq!(next(), None);
        first.send(1).expect("it waits");
        assert_eq!([next(), next()], [Some(Some(Ok(1))), Some(None)]);
    }
}
