//! The set of futures that run within the task of a connection.

use std::task::{Context, Poll};

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

/// A set of futures that are first polled in the order of their insertion, and may complete in any order.
///
/// Most clients send one command at a time. [`FuturesUnordered`] would allocate for each such command, and would wake
/// the connection's task once more than necessary, because it yields whenever it has polled all of its futures.
pub(super) struct RunningSet<F> {
    /// A future that was inserted into the empty set. It uses the task's own waker.
    first: Option<F>,
    others: FuturesUnordered<F>,
}

impl<F: Future + Unpin> RunningSet<F> {
    pub(super) fn new() -> Self {
        Self { first: None, others: FuturesUnordered::new() }
    }

    pub(super) fn push(&mut self, future: F) {
        if self.first.is_none() && self.others.is_empty() {
            self.first = Some(future);
        } else {
            self.others.push(future);
        }
    }

    /// Removes a completed future and returns its output. Returns `Pending` if the set is empty, so the caller must
    /// poll again after each [`Self::push`].
    pub(super) fn poll_completed(&mut self, context: &mut Context<'_>) -> Poll<F::Output> {
        if let Some(first) = &mut self.first
            && let Poll::Ready(output) = first.poll_unpin(context)
        {
            self.first = None;
            return Poll::Ready(output);
        }
        if self.others.is_empty() {
            return Poll::Pending;
        }
        match self.others.poll_next_unpin(context) {
            Poll::Ready(Some(output)) => Poll::Ready(output),
            Poll::Ready(None) | Poll::Pending => Poll::Pending,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Wake, Waker};

    use tokio::sync::oneshot;

    use super::*;

    #[derive(Default)]
    struct Wakeups(AtomicUsize);

    impl Wake for Wakeups {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn single_future_wakes_task_once() {
        let wakeups = Arc::new(Wakeups::default());
        let waker = Waker::from(wakeups.clone());
        let mut context = Context::from_waker(&waker);
        let mut running = RunningSet::new();
        let (sender, receiver) = oneshot::channel();

        running.push(receiver);
        assert_eq!(running.poll_completed(&mut context), Poll::Pending);
        sender.send(7).unwrap();
        assert_eq!(running.poll_completed(&mut context), Poll::Ready(Ok(7)));
        assert_eq!(wakeups.0.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn futures_start_in_order() {
        let mut context = Context::from_waker(Waker::noop());
        let mut running = RunningSet::new();
        running.push(ready(1));
        running.push(ready(2));
        assert_eq!(running.poll_completed(&mut context), Poll::Ready(1));

        // The third future must not take the free place of the first and overtake the second.
        running.push(ready(3));
        assert_eq!(running.poll_completed(&mut context), Poll::Ready(2));
        assert_eq!(running.poll_completed(&mut context), Poll::Ready(3));
        assert_eq!(running.poll_completed(&mut context), Poll::Pending);
    }

    #[test]
    fn pending_future_holds_up_no_other() {
        let mut context = Context::from_waker(Waker::noop());
        let mut running = RunningSet::new();
        let (_slow_sender, slow) = oneshot::channel();
        let (fast_sender, fast) = oneshot::channel();
        running.push(slow);
        running.push(fast);
        fast_sender.send(7).unwrap();
        assert_eq!(running.poll_completed(&mut context), Poll::Ready(Ok(7)));
    }
}
