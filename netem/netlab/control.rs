//! A request-response client over Unix datagrams. A running lab uses it to control the link emulator, and subcommands
//! such as `show` use it to send requests to a running lab.

use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Maximum response size.
const RESPONSE_MAX: usize = 1 << 20;

/// A client of a control socket.
pub(crate) struct ControlClient {
    socket: UnixDatagram,
    local_path: PathBuf,
}

impl ControlClient {
    /// Connects to the control socket at `path`. Responses arrive at a temporary socket in the same directory.
    ///
    /// # Errors
    /// Fails if nothing is listening at `path`.
    pub(crate) fn connect(path: &Path, timeout: Duration) -> Result<Self, String> {
        let local_path = path.with_extension(format!("{}", std::process::id()));
        let with_path = |error: std::io::Error| format!("{}: {error}", path.display());
        let socket = UnixDatagram::bind(&local_path).map_err(with_path)?;
        let control = Self { socket, local_path };
        control.socket.connect(path).map_err(with_path)?;
        control.socket.set_read_timeout(Some(timeout)).map_err(with_path)?;
        Ok(control)
    }

    /// Sends a request and waits for the response.
    ///
    /// # Errors
    /// Fails if the server returns an error or does not respond in time.
    pub(crate) fn call(&self, request: &str) -> Result<String, String> {
        self.socket.send(request.as_bytes()).map_err(|error| format!("failed to send the request: {error}"))?;
        let mut buffer = vec![0; RESPONSE_MAX];
        let length = self.socket.recv(&mut buffer).map_err(|error| format!("no response: {error}"))?;
        let response = String::from_utf8_lossy(&buffer[..length]).into_owned();
        match response.strip_prefix("error: ") {
            Some(reason) => Err(reason.to_owned()),
            None => Ok(response),
        }
    }
}

impl Drop for ControlClient {
    fn drop(&mut self) {
        // A failure is harmless, because the whole directory is removed when the lab exits.
        drop(std::fs::remove_file(&self.local_path));
    }
}
