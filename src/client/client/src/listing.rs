//! The stream that all lists return.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt};

use kvorum_types::{Error, Result};

/// A stream of the items of a list. Nothing is requested until it is polled, and it ends after an error.
///
/// Long lists are fetched in pages. The client's deadline applies to each page.
#[must_use]
pub struct Listing<T> {
    items: BoxStream<'static, Result<T>>,
}

impl<T: Send + 'static> Listing<T> {
    /// Creates a list that is read in pages. `fetch` returns the page at a position, and the position of the next page.
    pub(crate) fn paged<P, F>(first: P, mut fetch: impl FnMut(P) -> F + Send + 'static) -> Self
    where
        P: Send + 'static,
        F: Future<Output = Result<(Vec<T>, Option<P>)>> + Send + 'static,
    {
        let pages = stream::try_unfold(Some(first), move |position: Option<P>| {
            let page = position.map(&mut fetch);
            async move {
                match page {
                    Some(page) => page.await.map(Some),
                    None => Ok(None),
                }
            }
        });
        let items = pages.map_ok(|page| stream::iter(page.into_iter().map(Ok::<T, Error>)));
        Self {
            items: items.try_flatten().boxed(),
        }
    }

    /// Creates a list that is read with one call.
    pub(crate) fn whole(items: impl Future<Output = Result<Vec<T>>> + Send + 'static) -> Self {
        Self::paged(items, |items| async move { Ok((items.await?, None)) })
    }

    /// Returns the next item, or `None` at the end.
    pub async fn next(&mut self) -> Option<Result<T>> {
        self.items.next().await
    }

    /// Collects the remaining items in memory.
    pub async fn all(self) -> Result<Vec<T>> {
        self.try_collect().await
    }
}

impl<T> Stream for Listing<T> {
    type Item = Result<T>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.items.as_mut().poll_next(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_listing_continues_after_an_empty_page_and_ends_after_an_error() {
        let listing = Listing::paged(0, |page: u8| async move {
            match page {
                0 => Ok((vec![1, 2], Some(1))),
                1 => Ok((Vec::new(), Some(2))),
                2 => Ok((vec![3], Some(3))),
                _ => Err(Error::unavailable("down")),
            }
        });
        let items: Vec<Result<u8>> = listing.take(10).collect().await;
        assert_eq!(
            items,
            [Ok(1), Ok(2), Ok(3), Err(Error::unavailable("down"))]
        );
    }
}
