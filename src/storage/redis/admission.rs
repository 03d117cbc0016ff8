//! Measures the server's memory and disk, and admits writes while a local server's disk has room for them.
//! [`super::memory`] and [`super::disk`] have the rules.

use redis::aio::MultiplexedConnection;

use crate::StoreError;
use crate::redis::disk::{DiskSpace, Persistence, Purpose, locate};
use crate::redis::failure::Failure;
use crate::redis::link::Link;
use crate::redis::memory::ServerMemory;
use crate::redis::server::ServerInfo;

impl Link {
    pub(super) async fn measure_memory(&self) -> Result<ServerMemory, StoreError> {
        let mut session = self.session().await?;
        let server = ServerInfo::query_sections(&mut session.connection, &["memory"]).await;
        let server = server.map_err(|error| self.handle_failure(&session, Failure::of(&error)))?;
        let memory = ServerMemory::of(&server);
        self.memory.lock().record(memory);
        Ok(memory)
    }

    /// Keeps the state of the memory current after a write of this size.
    pub(super) async fn charge_memory(&self, bytes: u64) {
        let is_due = self.memory.lock().charge(bytes);
        if is_due && let Err(error) = Box::pin(self.measure_memory()).await {
            tracing::debug!(%error, "failed to measure the memory of Redis; will retry");
        }
    }

    /// Starts or stops watching the disk, according to the server's configuration. Returns a measurement if the disk is
    /// watched.
    pub(super) async fn watch_disk(&self, server: &ServerInfo) -> Option<DiskSpace> {
        let (files, space) = locate(self.dialer.is_local, server, &self.env).await.unzip();
        self.disk.lock().files = files;
        space
    }

    /// Checks that the disk has room for a write.
    ///
    /// # Errors
    /// Fails with [`StoreError::Full`] if the write does not fit, or with the error of the measurement.
    pub(super) async fn admit(&self, bytes: u64, purpose: Purpose) -> Result<(), StoreError> {
        loop {
            let decision = self.disk.lock().charge(bytes, purpose);
            match decision {
                Some(Ok(())) => return Ok(()),
                Some(Err(space)) => {
                    let failure = space.failure();
                    self.monitor.report(failure.fault);
                    return Err(failure.error);
                }
                None => drop(Box::pin(self.measure_disk()).await?),
            }
        }
    }

    /// Measures the disk if it is watched, and requests a rewrite if space is short.
    pub(super) async fn measure_disk(&self) -> Result<Option<DiskSpace>, StoreError> {
        let Some(files) = self.disk.lock().files.clone() else { return Ok(None) };
        let mut session = self.session().await?;
        let server = ServerInfo::query_sections(&mut session.connection, &["memory", "persistence"]).await;
        let server = server.map_err(|error| self.handle_failure(&session, Failure::of(&error)))?;

        let space = self.env.blocking(move || DiskSpace::read(&files, Persistence::of(&server)?).ok()).await.flatten();
        let Some(mut space) = space else {
            // The next check of the server's configuration looks for the disk again.
            self.disk.lock().files = None;
            return Ok(None);
        };
        if space.should_rewrite() {
            space.file.is_rewriting = request_rewrite(&mut session.connection).await;
        }
        self.disk.lock().record(space);
        Ok(Some(space))
    }
}

/// Asks the server to rewrite its append-only file, and returns whether it has agreed.
async fn request_rewrite(connection: &mut MultiplexedConnection) -> bool {
    let response: Result<(), _> = redis::cmd("BGREWRITEAOF").query_async(connection).await;
    if let Err(error) = &response {
        tracing::debug!(%error, "failed to start a rewrite of the append-only file of Redis; will retry");
    }
    response.is_ok()
}
