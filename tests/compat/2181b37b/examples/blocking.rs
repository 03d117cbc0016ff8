//! A program without async code. It keeps a tokio runtime next to the client, and blocks on each call.
//!
//! Needs only the `client` feature. With `dynamomini dev` running:
//!
//! ```sh
//! cargo run --example blocking
//! ```

use std::error::Error;
use std::io::{self, Write};

use dynamomini::client::Client;

fn main() -> Result<(), Box<dyn Error>> {
    // The worker thread keeps the connections alive between calls. Any number of threads may share the runtime.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let file = std::env::args().nth(1);
    let client = runtime.block_on(Client::from_config(file.as_deref().unwrap_or(".dynamomini/client.toml")))?;
    let strings = client.strings();

    runtime.block_on(strings.set("example/greeting", "hello"))?;
    let greeting = runtime.block_on(strings.get("example/greeting"))?;
    writeln!(io::stdout(), "{}", greeting.unwrap_or_default())?;
    runtime.block_on(client.close());
    Ok(())
}
