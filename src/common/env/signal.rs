//! A cancellation signal that is cheap to poll.
//!
//! A task polls the signals of its scope each time it wakes up. A bare [`CancellationToken`] takes two locks for every
//! poll, and all tasks of a scope share those locks.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Waker};

use tokio_util::sync::CancellationToken;

/// A one-time signal. Clones share the signal, and raising a signal also raises its children.
#[derive(Clone, Default)]
pub(super) struct Signal(Arc<Inner>);

#[derive(Default)]
struct Inner {
    is_raised: AtomicBool,
    parent: Option<Signal>,
    /// Wakes the waiting tasks. The token is cancelled only after the flag of this signal or of an ancestor is set.
    token: CancellationToken,
}

impl Signal {
    pub(super) fn child(&self) -> Self {
        Self(Arc::new(Inner {
            is_raised: AtomicBool::new(false),
            parent: Some(self.clone()),
            token: self.0.token.child_token(),
        }))
    }

    pub(super) fn raise(&self) {
        self.0.is_raised.store(true, Ordering::Release);
        self.0.token.cancel();
    }

    pub(super) fn is_raised(&self) -> bool {
        self.0.is_raised.load(Ordering::Acquire) || self.0.parent.as_ref().is_some_and(Self::is_raised)
    }

    /// Waits until the signal is raised.
    pub(super) async fn raised(&self) {
        let mut cancelled = pin!(self.0.token.cancelled());
        let mut registered: Option<Waker> = None;
        poll_fn(|context| {
            if self.is_raised() {
                return Poll::Ready(());
            }
            if registered.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
                return Poll::Pending;
            }
            registered = Some(context.waker().clone());
            cancelled.as_mut().poll(context)
        })
        .await;
    }

    /// Runs `work` until it completes, or returns `None` once the signal is raised. If the signal is already raised,
    /// the work does not start.
    pub(super) async fn run_until_raised<F: Future>(self, work: F) -> Option<F::Output> {
        if self.is_raised() {
            return None;
        }
        let mut work = pin!(work);
        let mut raised = pin!(self.raised());
        poll_fn(|context| match work.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending => raised.as_mut().poll(context).map(|()| None),
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::task::{Context, Wake};

    use futures_util::FutureExt;

    use super::*;

    #[derive(Default)]
    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    #[test]
    fn signal_reaches_descendants_only() {
        let root = Signal::default();
        let child = root.child();
        let grandchild = child.child();
        child.raise();
        assert!(child.is_raised() && grandchild.is_raised() && child.child().is_raised());
        assert!(!root.is_raised() && !root.child().is_raised());
    }

    #[test]
    fn parent_wakes_latest_waker() {
        let parent = Signal::default();
        let child = parent.child();
        let mut raised = pin!(child.raised());
        let woken = Arc::new(Woken::default());
        let latest = Waker::from(woken.clone());
        for waker in [Waker::noop(), &latest, &latest] {
            assert!(raised.as_mut().poll(&mut Context::from_waker(waker)).is_pending());
        }

        parent.raise();
        assert!(woken.0.load(Ordering::Relaxed));
        assert!(raised.as_mut().poll(&mut Context::from_waker(&latest)).is_ready());
    }

    #[test]
    fn work_runs_until_signal_is_raised() {
        let signal = Signal::default();
        assert_eq!(signal.clone().run_until_raised(ready(7)).now_or_never(), Some(Some(7)));

        let mut stuck = pin!(signal.clone().run_until_raised(pending::<()>()));
        assert_eq!(stuck.as_mut().now_or_never(), None);
        signal.raise();
        assert_eq!(stuck.now_or_never(), Some(None));
        assert_eq!(signal.run_until_raised(ready(7)).now_or_never(), Some(None));
    }
}
