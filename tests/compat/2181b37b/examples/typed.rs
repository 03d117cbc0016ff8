//! Stores a struct as JSON: with a TTL, in a batch, and in a scan.
//!
//! Needs only the `json` feature. With `dynamomini dev` running:
//!
//! ```sh
//! cargo run --example typed
//! ```

use std::error::Error;
use std::io::{self, Write};
use std::time::Duration;

use dynamomini::client::{Client, SetOptions};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
struct User {
    name: String,
    is_admin: bool,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let file = std::env::args().nth(1);
    let client = Client::from_config(file.as_deref().unwrap_or(".dynamomini/client.toml")).await?;
    let users = client.json::<User>();

    let alice = User { name: "Alice".into(), is_admin: true };
    users.set("example/user/1", &alice).await?;
    let guest = User { name: "Guest".into(), is_admin: false };
    users.set_with("example/user/2", &guest, SetOptions::default().ttl(Duration::from_secs(3600))).await?;

    for user in users.multi_get(["example/user/1", "example/user/3"]).await {
        writeln!(io::stdout(), "{:?}", user?)?;
    }

    let mut scan = users.scan("example/user/");
    let mut count = 0;
    while let Some((key, user)) = scan.next().await? {
        writeln!(io::stdout(), "{} is {}", key.escape_ascii(), user.name)?;
        count += 1;
    }
    writeln!(io::stdout(), "{count} users")?;
    client.close().await;
    Ok(())
}
