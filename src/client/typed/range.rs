//! Ordered ranges that decode their values.

use dynamomini_model::key_range::KeyRange;

use crate::typed::{Codec, Typed, TypedError};
use crate::{ClientError, Page, RangeOptions};

impl<C: Codec> Typed<C> {
    /// Reads a page of the keys in a range, in order, with their values. [`Client::range`](crate::Client::range) describes
    /// what a page shows.
    ///
    /// ```no_run
    /// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use dynamomini::client::{KeyRange, RangeOptions};
    ///
    /// let orders = client.strings();
    /// let newest = RangeOptions::default().reverse(true).limit(20);
    /// let page = orders.range(KeyRange::prefix("order:{ann}:"), newest.clone()).await?;
    /// if let Some(cursor) = page.next {
    ///     let older = orders.range(KeyRange::prefix("order:{ann}:"), newest.cursor(cursor)).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::range`](crate::Client::range), and as [`Self::get`] for any key of the page. Rejects `keys_only`.
    pub async fn range(&self, keys: KeyRange, options: RangeOptions) -> Result<Page<C::Value>, TypedError> {
        if options.keys_only {
            let text = "a typed range needs values; for keys_only, use Client::range";
            return Err(ClientError::Config(text.to_owned()).into());
        }
        let page = self.client.range(keys, options).await?;
        let mut items = Vec::with_capacity(page.items.len());
        for (key, found) in page.items {
            if let Some(value) = self.value_of(&key, &found)? {
                items.push((key, value));
            }
        }
        Ok(Page { items, next: page.next })
    }
}
