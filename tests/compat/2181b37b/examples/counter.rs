//! Values that cannot be merged: a counter that several tasks increment, and a stock that must not be oversold.
//!
//! Needs only the `json` feature. With `dynamomini dev` running:
//!
//! ```sh
//! cargo run --example counter
//! ```

use std::error::Error;
use std::io::{self, Write};

use dynamomini::client::{Client, TypedError};
use futures_util::future::try_join_all;

const VISITS: &str = "example/visits";
const STOCK: &str = "example/stock";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let file = std::env::args().nth(1);
    let client = Client::from_config(file.as_deref().unwrap_or(".dynamomini/client.toml")).await?;
    let numbers = client.json::<u32>();

    numbers.remove(VISITS).await?;
    for _ in 0..20 {
        try_join_all((0..3).map(|_| client.incr(VISITS, 1))).await?;
    }
    writeln!(io::stdout(), "{} visits", numbers.get(VISITS).await?.unwrap_or(0))?;

    numbers.set(STOCK, &2).await?;
    for _ in 0..3 {
        // The closure runs again if another buyer changes the stock first.
        let sale =
            numbers.compare_and_update(STOCK, |stock| Ok(stock.unwrap_or(0).checked_sub(1).ok_or("sold out")?));
        match sale.await {
            Ok(left) => writeln!(io::stdout(), "sold one, {left} left")?,
            Err(TypedError::Aborted { cause, .. }) => writeln!(io::stdout(), "{cause}")?,
            Err(error) => return Err(error.into()),
        }
    }
    client.close().await;
    Ok(())
}
