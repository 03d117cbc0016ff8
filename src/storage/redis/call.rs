//! Runs a script on a connection.

use redis::aio::MultiplexedConnection;

use crate::redis::failure::{Failure, is_no_script};
use crate::redis::scripts::Scripts;

/// Runs a script, and loads the scripts first if the server does not have them.
pub(super) async fn run(
    connection: &mut MultiplexedConnection,
    scripts: &Scripts,
    cmd: &redis::Cmd,
) -> Result<redis::Value, Failure> {
    match cmd.query_async(connection).await {
        Err(error) if is_no_script(&error) => {
            let loaded: Result<(), _> = scripts.load().query_async(connection).await;
            loaded.map_err(|error| Failure::of(&error))?;
            cmd.query_async(connection).await.map_err(|error| Failure::of(&error))
        }
        response => response.map_err(|error| Failure::of(&error)),
    }
}
