//! Awaits several futures concurrently.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

/// Runs all futures concurrently and returns their outputs in input order.
///
/// This wraps the function of the same name in `futures_util` so that it is compiled only once. Calling that function
/// directly instantiates a queue and a heap for each future type.
pub(crate) fn join_all<F>(parts: impl IntoIterator<Item = F>) -> impl Future<Output = Vec<F::Output>> + Send
where
    F: Future<Output: Send> + Send,
{
    outcomes_of(parts.into_iter().collect())
}

async fn outcomes_of<F: Future<Output: Send> + Send>(parts: Vec<F>) -> Vec<F::Output> {
    let mut outcomes: Vec<Option<F::Output>> = parts.iter().map(|_| None).collect();
    let mut boxed = Vec::with_capacity(parts.len());
    for (part, outcome) in parts.into_iter().zip(&mut outcomes) {
        boxed.push(part.map(|ended| *outcome = Some(ended)).boxed());
    }
    join(boxed).await;
    outcomes.into_iter().flatten().collect()
}

async fn join(parts: Vec<BoxFuture<'_, ()>>) {
    futures_util::future::join_all(parts).await;
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::Instant;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn parts_run_together_and_keep_their_order() {
        for count in [0, 1, 3, 100] {
            let begun = Instant::now();
            let part = |number: u64| sleep(Duration::from_secs(count - number)).map(move |()| number);
            assert_eq!(join_all((0..count).map(part)).await, Vec::from_iter(0..count));
            assert_eq!(begun.elapsed(), Duration::from_secs(count));
        }
    }
}
